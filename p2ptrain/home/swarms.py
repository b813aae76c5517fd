"""The files of the swarms that this node belongs to.

Each swarm has a folder, swarms/<first 16 digits of its id>/:

swarm.msgpack     the signed manifest, port and boot number
version           the form of these files, see `migrations/folder.py`
membership        this node's certificates
contacts.msgpack  the other members' signed contacts
root, issuer      keys, on the founder's computer
invites           issued invites, on the founder's computer
state             the state signed by the root key, see `net/admission/swarm_state.py`
state.base        the state before the founder's provisional decisions, see `decisions.py`
removal           the signed notice that this member was removed, see `net/admission/revocations.py`
revoked-names     what the members were called that this computer has removed
admissions        the members that this node admitted
claim             this node's issuer invite, until the founder confirms it
servers           the servers that the founder pairs with, see `servers.py`
paired            this server's options, if it joined by pairing; see `unpaired.py`
standby           the key that admits members while the founder is away, on stewards' computers
votes, own-votes  the founder's heartbeat and the owners' votes, see `net/admission/succession.py`
kept/             weights that are kept for others or fetched from them, see `kept.py`
inventory         which of the lasting files were here, see `damage.py`
visible           exists if non-members on the local network may ask to join
blobs/            weights that peers may fetch
files/            files shared by all members, see `trainer/swarm_files.py` and `data/storage/`
data              the location of the user's data
data-stamp        what that data was like when it was read
stages/, agreed   earlier stages, and the last one that the user agreed to; see `stages.py`
follows, code-*   for the experiments of an own task, see `experiments.py`
consent*          for which audience the user has agreed to train on private files; see `consent.py`
head/, withdrawn  the members' summaries for a solved head, see `summaries.py`
met-late          the members for whom the run was lengthened, see `late_meeting.py`
checkpoint/       where training resumes from
personal*         the member's own weights, which are never sent
journal           the last run's inputs, for `p2ptrain replay`
history.sqlite    the training history, see `history.py`
progress.json     the measured pace and the last sample, see `progress.py`
result            how the run has ended, here and for the swarm; see `result.py`
unpublished       the last profile, for the founder's next `publish`
highlights.json   milestones, see `highlights.py`
credit*           receipts and records, see `credit.py`
summaries         what the public page shows, see `daemon/page/showcase.py`
"""

import contextlib
import difflib
import secrets
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec import Struct

from p2ptrain.home.decisions import Decisions
from p2ptrain.home.home import AlreadyRunningError, Home, lock_for_migration
from p2ptrain.migrations import folder as migration
from p2ptrain.migrations.manifest import of_stage, read_manifest
from p2ptrain.net.admission.admitting import Admission, AdmissionRegistry, Welcome, decode_book
from p2ptrain.net.admission.invite import Invite, decode_invite
from p2ptrain.net.admission.revocations import Revocations, read_revocations
from p2ptrain.net.admission.succession import OwnerVote, VoteTally, decode_votes
from p2ptrain.net.admission.swarm_state import SwarmState, read_state
from p2ptrain.net.trust.authority import Issuer, Root, decode_issuer, decode_root, decode_standby
from p2ptrain.net.trust.certificates import Clock, Membership, Role, decode_membership, wall_clock
from p2ptrain.net.trust.identity import Identity, read_private
from p2ptrain.protocol.errors import (
    ConfigError,
    InviteError,
    P2PTrainError,
    RemoteProtocolError,
    WeightsError,
    reading,
)
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.signed_envelope import sender_of
from p2ptrain.protocol.types import BlobId, PeerId, Ref, SwarmId, clean
from p2ptrain.system import durable
from p2ptrain.trainer.file_tasks import with_traits

VOTES, OWN_VOTES = "votes", "own-votes"
"""The daemon writes the first file and commands the second, so that neither loses the other's votes."""

INVENTORY = "inventory"
REMOVAL = "removal"

FOUNDER_HINT = "run this on the computer that created the swarm"
PORT_FIRST = 10_000
"""The first of 16384 ports. Systems use ports from 32768 for outgoing connections, which could collide."""


def own_identity(home: Home) -> Identity:
    """Load this node's identity, creating it if necessary."""
    home.prepare()
    if not home.identity.exists():
        Identity.create().save(home.identity)
    return Identity.load(home.identity)


def new_seed() -> int:
    return secrets.randbits(48)


def as_decided(manifest: Manifest, state: SwarmState) -> Manifest:
    """Give a stage's manifest the goal and the name that the founder has set since."""
    if aim := state.aim:
        manifest = msgspec.structs.replace(
            manifest,
            steps=aim[0],
            target_loss=aim[1],
            tokens=state.tokens,
            corners=state.corners,
            ends_at=state.ends_at,
        )
    return msgspec.structs.replace(manifest, name=clean(state.name or manifest.name))


class SwarmRecord(Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `swarm.msgpack`.

    Attributes:
        boots: the last boot number. It always grows, even after rejoining, because peers trust the newest.
        seed: the seed for this node's persistent randomness, such as its initial weights.
    """

    manifest: bytes
    manifest_signature: bytes
    port: int
    joined_at: str
    boots: int = 0
    seed: int = 0


class Coming(Struct, frozen=True):
    """The data of a stage that the founder has asked for. `wish` is a digest of that command's options."""

    stage: int
    path: str
    wish: str


class OwnData(Struct, frozen=True):
    """The user's `--data` path, and the `--set` options if this computer created the swarm. Never shared.

    earlier: the paths of the stages before.
    coming: stored before its stage is signed, and in force from then on, so that both change at once.
    """

    path: str = ""
    typed: tuple[str, ...] = ()
    earlier: tuple[str, ...] = ()
    coming: Coming | None = None


class SwarmFolder:
    """One swarm's files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.blobs = path / "blobs"
        self.checkpoint = path / "checkpoint"
        self.files = path / "files"
        self.kept = path / "kept"
        self.journal = path / "journal"

    # -- reading -------------------------------------------------------------------------------------

    def record(self) -> SwarmRecord:
        return _decode(self.path / "swarm.msgpack", SwarmRecord)

    def manifest(self) -> Manifest:
        """Read the manifest, with the latest training goal and the latest name, which is sanitised."""
        return as_decided(read_manifest(self.stage_manifest()), self._readable_state())

    def stage(self) -> int:
        return self._readable_state().stage

    def stage_manifest(self) -> bytes:
        """Read the manifest with which the current stage began."""
        first, later = self.record().manifest, self._readable_state().manifest
        return of_stage(first, later)

    def aim(self) -> tuple[int, float | None] | None:
        """Read the steps and the target loss that the founder set later; None if there are none."""
        return self._readable_state().aim

    def _readable_state(self) -> SwarmState:
        try:
            return self.swarm_state()
        except ConfigError:  # reported by the callers that need these files
            return SwarmState()

    def own_data(self) -> OwnData:
        own = _decode(self.path / "data", OwnData) if (self.path / "data").exists() else OwnData()
        if own.coming is not None and own.coming.path and own.coming.stage <= self.stage():
            taken = msgspec.structs.replace(own.coming, path="")
            return OwnData(own.coming.path, own.typed, (*own.earlier, own.path), taken)
        return own

    def held_blobs(self) -> tuple[BlobId, ...]:
        """Return the complete blobs, oldest first."""
        paths = [path for path in self.blobs.iterdir() if len(path.name) == 64]
        return tuple(BlobId(Ref(path.name)) for path in sorted(paths, key=lambda path: path.stat().st_mtime))

    def has_others(self) -> bool:
        """Return whether any other member is known."""
        return bool(self.contacts()) or len(self.admitted().members) > 1

    def membership(self) -> Membership:
        return _load(self.path / "membership", decode_membership)

    @property
    def title(self) -> str:
        """The name and id prefix, for display."""
        try:
            name = self.manifest().name
        except P2PTrainError:
            name = "damaged"
        return f"{name} ({self.path.name[:8]})"

    def is_called(self, name: str) -> bool:
        """Return whether `name` is the swarm's name, id or id prefix.

        The name in its first manifest counts too: scripts that use it must outlast a renaming.
        """
        id_ = self.path.name
        with contextlib.suppress(P2PTrainError):
            if name == read_manifest(self.record().manifest).name:
                return True
        return bool(name) and (self.title == f"{name} ({id_[:8]})" or id_.startswith(name[: len(id_)]))

    @property
    def swarm(self) -> SwarmId:
        return self.membership().swarm

    def contacts(self) -> list[bytes]:
        """Read the other members' signed contacts."""
        path = self.path / "contacts.msgpack"
        return list(_decode(path, dict[bytes, bytes]).values()) if path.exists() else []

    def root(self) -> Root | None:
        """Read the root key, if this computer created the swarm."""
        path = self.path / "root"
        return _load(path, decode_root) if path.exists() else None

    def need_root(self, hint: str = FOUNDER_HINT) -> Root:
        """Read the root key, or raise ConfigError with `hint` if another computer created the swarm."""
        root = self.root()
        if root is None:
            raise ConfigError(f"this computer did not create `{self.manifest().name}`", hint)
        return root

    def issuer(self) -> Issuer | None:
        """Read the issuer's key, if this node admits members."""
        path = self.path / "issuer"
        return _load(path, decode_issuer) if path.exists() else None

    def admission(self) -> Admission | None:
        """Build an `Admission` that knows of no revocations, or return None without an issuer's key."""
        issuer = self.issuer()
        return Admission(issuer, self.admitted(), self.save_admitted, lambda _: False) if issuer else None

    def admitted(self) -> AdmissionRegistry:
        path = self.path / "admissions"
        return _load(path, decode_book) if path.exists() else AdmissionRegistry()

    def state(self) -> bytes:
        """Read the swarm's signed state, which is empty until the root key signs one."""
        path = self.path / "state"
        raw = _read(path) if path.exists() else b""
        try:
            read_state(self.membership().root_key, raw)
        except RemoteProtocolError as error:
            raise ConfigError(
                f"{path} is damaged: {error.detail}", "delete it: the other members will send it again"
            ) from None
        return raw

    def swarm_state(self) -> SwarmState:
        return read_state(self.membership().root_key, self.state())

    def identity(self) -> Identity:
        """Read the identity of the home that holds this folder."""
        return Identity.load(Home(self.path.parents[1]).identity)

    def standby(self) -> Issuer | None:
        """Read the standby key, if this node was ever given one."""
        path = self.path / "standby"
        try:
            return decode_standby(_read(path), self.membership().root) if path.exists() else None
        except ConfigError:
            raise ConfigError(f"{path} is damaged", "delete it: other stewards hold a copy") from None

    def tally(self, now: float = 0.0) -> VoteTally:
        """Count the saved votes at a Unix time, by default now."""
        paths = [self.path / name for name in (VOTES, OWN_VOTES) if (self.path / name).exists()]
        try:
            votes = [vote for path in paths for vote in decode_votes(_read(path))]
            return VoteTally(self.swarm, self.swarm_state(), votes, now or wall_clock().timestamp())
        except RemoteProtocolError:
            names = " or ".join(map(str, paths))
            raise ConfigError(f"{names} is damaged", "delete it: other members will send it again") from None

    def told_revocations(self) -> Revocations:
        """Read the list by which this member has learnt of its removal. Members send a lost one again."""
        with contextlib.suppress(OSError, RemoteProtocolError):
            return read_revocations(self.membership().root_key, read_private(self.path / REMOVAL))
        return Revocations()

    def revocations(self) -> Revocations:
        return self.tally().revocations(self.told_revocations())

    def revoked(self) -> frozenset[PeerId]:
        """Return the members that the founder or the owners have revoked."""
        return self.revocations().revoked

    def claim(self) -> Invite | None:
        """Read this node's issuer invite, if the founder has not confirmed it yet."""
        path = self.path / "claim"
        try:
            return decode_invite(_read(path).decode()) if path.exists() else None
        except InviteError, UnicodeDecodeError:
            return None

    # -- writing -------------------------------------------------------------------------------------

    def migrate(self, *, looks_again: bool = False) -> None:
        """Bring the files to today's form, or raise ConfigError.

        `looks_again` doubts the folder's number, since older files may have been copied into it.
        """
        if migration.is_current(self.path) and not (looks_again and migration.has_older_files(self)):
            return
        try:
            with lock_for_migration(Home(self.path.parents[1])):
                migration.migrate(self)
        except (AlreadyRunningError, OSError, WeightsError) as error:
            if not migration.has_older_files(self):  # only the number is missing
                return
            problem = f"the files of `{self.title}` must be converted for this version"
            if isinstance(error, AlreadyRunningError):
                raise ConfigError(
                    f"{problem}, but p2ptrain is running", "run `p2ptrain stop` first"
                ) from None
            raise ConfigError(f"{problem}, which has failed: {error}", "free some disk space") from None

    def prepare(self) -> None:
        for path in (self.path, self.blobs, self.checkpoint):
            durable.make_folder(path)

    @property
    def visible(self) -> bool:
        """Whether non-members on the local network can see the swarm."""
        return (self.path / "visible").exists()

    def show(self, on: bool) -> None:
        """Set `visible`. The daemon checks it every few seconds."""
        durable.mark(self.path / "visible", on)

    def save_own_data(self, data: OwnData) -> None:
        durable.write(self.path / "data", msgspec.msgpack.encode(data))

    def save_claim(self, invite: Invite | None) -> None:
        """Save the issuer invite, which is secret, or delete it if None."""
        if invite is None:
            durable.remove(self.path / "claim")
        else:
            durable.write(self.path / "claim", invite.encode().encode())

    def save_record(self, record: SwarmRecord) -> None:
        durable.write(self.path / "swarm.msgpack", msgspec.msgpack.encode(record))

    def save_membership(self, membership: Membership) -> None:
        durable.write(self.path / "membership", membership.encode())

    def save_admitted(self, book: AdmissionRegistry) -> None:
        durable.write(self.path / "admissions", book.encode())

    def save_removal(self, raw: bytes) -> None:
        durable.write(self.path / REMOVAL, raw)

    def save_issuer(self, issuer: Issuer) -> None:
        durable.write(self.path / "issuer", issuer.encode())

    def save_standby(self, standby: Issuer) -> None:
        durable.write(self.path / "standby", standby.encode())

    def save_votes(self, votes: list[OwnerVote], name: str = VOTES) -> None:
        durable.write(self.path / name, msgspec.msgpack.encode(votes))

    def save_state(self, raw: bytes) -> None:
        """Save a signed state, unless a newer one is already on disk."""
        self.decisions().receive(raw, self.root)

    def decisions(self) -> Decisions:
        return Decisions(self.path, self.membership().root_key, self.state)

    def decide(self, change: Callable[[SwarmState], SwarmState], clock: Clock = wall_clock) -> SwarmState:
        """Apply a change to the swarm's state, and sign and save the result if it differs.

        Raises:
            ConfigError: the root key is on another computer, or the state is full.
        """
        return self.decisions().decide(self.need_root(), change, clock())

    def save_contacts(self, contacts: dict[PeerId, bytes]) -> None:
        durable.write(self.path / "contacts.msgpack", msgspec.msgpack.encode(contacts))

    def count_boot(self, clock: Clock = wall_clock, above: int = 0) -> SwarmRecord:
        """Assign a new boot number. Call this before signing anything."""
        record = self.record()
        boots = max(record.boots + 1, above + 1, round(1000 * clock().timestamp()))
        record = msgspec.structs.replace(record, boots=boots)
        self.save_record(record)
        return record

    def change(self, manifest: Manifest) -> None:
        """Replace the manifest. Raise ConfigError unless this node is the founder and only member."""
        root = self.need_root()
        if self.has_others():
            raise ConfigError(
                f"others have joined `{self.manifest().name}`, so it can no longer be changed",
                "create another swarm: `p2ptrain swarm create`",
            )
        encoded = with_traits(manifest).encode()
        if self.stage() > 1:
            self.decide(lambda state: msgspec.structs.replace(state, aim=None, manifest=encoded))
            return
        signed = root.sign_manifest(encoded)
        self.save_record(msgspec.structs.replace(self.record(), manifest=encoded, manifest_signature=signed))
        self.decide(lambda state: msgspec.structs.replace(state, aim=None))

    def drop_inventory(self) -> None:
        """Call this before files are deleted or moved on purpose, so that they are not missed."""
        durable.remove(self.path / INVENTORY)

    def forget(self) -> None:
        """Delete what was learned: weights, checkpoints, history."""
        self.drop_inventory()
        for folder in (self.blobs, self.checkpoint, self.kept):
            shutil.rmtree(folder, ignore_errors=True)
        for path in [
            one
            for name in ("journal*", "history.*", "snapshots", "result", "personal*")
            for one in self.path.glob(name)
        ]:
            path.unlink(missing_ok=True)
        self.prepare()

    def thin(self, *, inactive: bool) -> int:
        """Delete set-aside files and the previous journal, and return the number of files.

        If the swarm is `inactive`, delete the previous checkpoint too. Without a current checkpoint, the
        others are the only weights here, and stay.
        """
        spare = ["journal.1", "history.damaged.*"]
        if (self.checkpoint / "checkpoint.safetensors").exists():
            spare += ["checkpoint/checkpoint.refused.*"]
            spare += ["checkpoint/checkpoint.previous.*"] if inactive else []
        found = [path for name in spare for path in self.path.glob(name)]
        for path in found:
            with contextlib.suppress(OSError):  # Windows cannot delete an open file
                path.unlink()
        return len(found)

    def delete(self) -> None:
        """Delete the swarm, including its keys and weights."""
        self.forget()  # large files first, so that an interrupted deletion can be repeated
        shutil.rmtree(self.path)


class Swarms:
    """All swarms of a home."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def all(self) -> list[SwarmFolder]:
        """Return all swarms, including damaged ones, sorted by id. This migrates those that it can."""
        found = {
            one.parent for name in ("swarm.msgpack", INVENTORY) for one in self._folder.glob(f"*/{name}")
        }
        swarms = [SwarmFolder(path) for path in sorted(found)]
        for swarm in swarms:
            with contextlib.suppress(P2PTrainError, OSError):  # told to whoever trains or loads its weights
                swarm.migrate()
        return swarms

    def find(self, name: str | None) -> SwarmFolder:
        """Return the swarm with this name or id prefix, or by default the one joined last.

        Raises:
            ConfigError: there is no unique match, no name is given and a swarm is damaged, or the swarm's
                folder is of a later version.
        """
        found = self._match(name)
        migration.refuse_later(found.path)
        return found

    def _match(self, name: str | None) -> SwarmFolder:
        swarms = self.all()
        if not swarms:
            raise ConfigError("this computer is not in a swarm", "run `p2ptrain start`, or join by invite")
        if name is None:
            return max(swarms, key=lambda swarm: swarm.record().joined_at)
        found = [swarm for swarm in swarms if swarm.is_called(name)]
        if len(found) == 1:
            return found[0]
        known = [swarm.title for swarm in swarms]
        near = difflib.get_close_matches(name, [title.rpartition(" ")[0] for title in known], n=1)
        problem = "more than one swarm is called" if found else "there is no swarm called"
        meant = f"did you mean `{near[0]}`? " if near and not found else ""
        if found:
            meant = f"give its id instead, such as {found[0].path.name[:8]}; "
        raise ConfigError(f"{problem} `{name}`", f"{meant}known swarms: {', '.join(known)}")

    def create(self, manifest: Manifest, identity: Identity, seed: int) -> SwarmFolder:
        """Create a swarm with its root key, issuer and first membership."""
        now = wall_clock()
        root = Root.create(now)
        issuer = root.appoint(now)
        encoded = with_traits(manifest).encode()
        folder = self._make(root.swarm)
        durable.write(folder.path / "root", root.encode())
        folder.save_issuer(issuer)
        admission = folder.admission()
        assert admission is not None
        folder.save_membership(admission.enroll(identity.peer, Role.ISSUER))
        signature = root.sign_manifest(encoded)
        folder.save_record(SwarmRecord(encoded, signature, free_port(), now.isoformat(), seed=seed))
        return folder

    def add(
        self, welcome: Welcome, seed: int, furnish: Callable[[SwarmFolder], None] = lambda _: None
    ) -> SwarmFolder:
        """Save a joined swarm and its contacts, replacing its record if that is damaged.

        `furnish` writes the member's own files. The record comes last, because it makes the folder a swarm.
        """
        folder = self._make(welcome.membership.swarm)
        folder.save_membership(welcome.membership)
        if welcome.state:
            with contextlib.suppress(ConfigError):  # a damaged file is reported when it is needed
                folder.save_state(welcome.state)
        me = welcome.membership.member.peer  # a member that joins again is introduced to itself
        folder.save_contacts({sender_of(raw): raw for raw in welcome.contacts if sender_of(raw) != me})
        furnish(folder)
        try:
            folder.record()
        except ConfigError:
            signed = welcome.manifest, welcome.manifest_signature
            folder.save_record(SwarmRecord(*signed, free_port(), wall_clock().isoformat(), seed=seed))
        return folder

    def take_in(self, draft: SwarmFolder) -> SwarmFolder:
        """Move in a swarm that was created in a staging folder, all at once."""
        durable.sync(draft.path)
        durable.move(draft.path, self._folder / draft.path.name)
        return SwarmFolder(self._folder / draft.path.name)

    def _make(self, swarm: SwarmId) -> SwarmFolder:
        folder = SwarmFolder(self._folder / swarm.hex()[:16])
        is_new = not folder.path.exists()
        migration.refuse_later(folder.path)
        folder.prepare()
        if is_new:
            migration.mark_current(folder.path)
        return folder


def free_port() -> int:
    """Return a free TCP port. The system picks one only if many random ones are taken."""
    with socket.socket() as probe:
        for port in (*(PORT_FIRST + secrets.randbits(14) for _ in range(20)), 0):
            with contextlib.suppress(OSError):
                probe.bind(("", port))
                break
        return int(probe.getsockname()[1])


def _read(path: Path) -> bytes:
    with reading(path, "join the swarm again"):
        return read_private(path)


def _decode[T](path: Path, type_: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(_read(path), type=type_)
    except msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError(f"{path} is damaged", "restore it from a backup, or join the swarm again") from None


def _load[T](path: Path, decode: Callable[[bytes], T]) -> T:
    """Read a file of keys or certificates, and name it if it is damaged."""
    data = _read(path)
    try:
        return decode(data)
    except ConfigError as error:
        raise ConfigError(f"{path} is damaged: {error.message}", error.hint) from None
    except (x509.InvalidVersion, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path} is damaged: {error}", "restore it from a backup") from None
