"""Backs up what cannot be recreated in a home: the identity, memberships, keys, servers, bans and ledgers.

Weights are not included: other members have them, and `p2ptrain export` saves them.
"""

import re
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.public.servers import ServerList
from p2ptrain.daemon.public.unpaired import paired_options
from p2ptrain.data.personal import rules
from p2ptrain.home import damage, settings
from p2ptrain.home.config import load_config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.migrations.folder import refuse_later
from p2ptrain.net.admission.swarm_state import is_newer
from p2ptrain.net.trust.certificates import decode_membership, wall_clock
from p2ptrain.net.trust.identity import PRIVATE_BYTES_MAX, Identity, read_private
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.limits import GIB
from p2ptrain.system import durable, portable
from p2ptrain.trainer import file_tasks
from p2ptrain.trainer.swarm_files import COPY_PREFIX, LEDGER_PREFIX, UNKNOWN_LEDGER

IDENTITY = "identity.pem"
SWARM_FILES = (
    "swarm.msgpack",
    "membership",
    "contacts.msgpack",
    "root",
    "issuer",
    "invites",
    "state",
    "admissions",
    "claim",
    "credit",
    "standby",
    "votes",
    "own-votes",
    "servers",
    "paired",
    "data",
    "data-stamp",
    "agreed",
    "follows",
    "consent",
    "consent.public",
    "withdrawn",
)
"""The files saved from each swarm's folder."""

_BANS = "peers.json"

ALLOWED_PATH = re.compile(
    rf"{re.escape(IDENTITY)}|{re.escape(_BANS)}"
    rf"|swarms/[0-9a-f]{{16}}/({'|'.join(map(re.escape, SWARM_FILES))}"
    rf"|files/([0-9a-f]{{64}}|{LEDGER_PREFIX}[a-z]+|{rules.FILE}))"
)

SHARED_BYTES_MAX = PRIVATE_BYTES_MAX // 2
"""Space for shared files. Those that a manifest names come first, then the smallest: a swarm cannot train
without its tokeniser or schema."""

LEDGER_BYTES_MAX, BYTES_MAX = 2 * GIB, 8 * GIB
"""For one ledger, which is four times that of the largest table, and for a whole backup."""


def back_up(home: Home, file: Path) -> int:
    """Write a backup that only the user can read, and return the number of swarms in it.

    Raises:
        ConfigError: there is nothing to back up.
        OSError: the file cannot be written.
    """
    Identity.load(home.identity)
    swarms = Swarms(home.swarms).all()
    with durable.new_version(file) as new, zipfile.ZipFile(new, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(IDENTITY, read_private(home.identity))
        if home.peers.exists():
            archive.writestr(_BANS, read_private(home.peers))
        for folder in swarms:
            for name, content in _own_files(folder):
                archive.writestr(f"swarms/{folder.path.name}/{name}", content)
        names = [one for one in archive.namelist() if one.endswith(("swarm.msgpack", "state"))]
        for one in _shared_files(swarms, b"".join(map(archive.read, names))):
            archive.writestr(one.relative_to(home.path).as_posix(), one.read_bytes())
    return len(swarms)


def origin_of(home: Home) -> Origin:
    """Name the identity and the whole swarms, since an earlier backup may hold the only keys of any other."""
    whole = [one.path.name for one in Swarms(home.swarms).all() if _is_whole(one)]
    return Origin.of_keys([Identity.load(home.identity).peer.hex(), *whole])


def _is_whole(folder: SwarmFolder) -> bool:
    with suppress(P2PTrainError):
        for read in (folder.root, folder.issuer, folder.state):
            read()
        return not damage.find(folder)
    return False


def _own_files(folder: SwarmFolder) -> Iterator[tuple[str, bytes]]:
    """Yield all of a swarm that no other member has, however large."""
    for name in (*SWARM_FILES, f"files/{rules.FILE}"):
        if (folder.path / name).exists():
            yield name, _content(folder, name)
    copies = {
        one.name.replace(COPY_PREFIX, LEDGER_PREFIX): one for one in folder.checkpoint.glob(f"{COPY_PREFIX}*")
    }
    ledgers = {one.name: one for one in folder.files.glob(f"{LEDGER_PREFIX}*") if _is_ledger(one)}
    for name, one in sorted((copies | ledgers).items()):
        yield f"files/{name}", portable.retry_while_locked(one.read_bytes)


def _is_ledger(file: Path) -> bool:
    """Return False if a ledger has been cut or emptied."""
    with suppress(msgspec.DecodeError):
        return file.name == UNKNOWN_LEDGER or bool(
            msgspec.msgpack.decode(file.read_bytes(), type=msgspec.Raw)
        )
    return False


def _shared_files(swarms: list[SwarmFolder], manifests: bytes) -> Iterator[Path]:
    """Yield those that fit into `SHARED_BYTES_MAX`."""
    room = SHARED_BYTES_MAX
    found = [one for folder in swarms for one in folder.files.glob("[0-9a-f]" * 64)]
    for _, size, one in sorted(
        (one.name.encode() not in manifests, one.stat().st_size, one) for one in found
    ):
        if (room := room - size) >= 0:
            yield one


def private_contents(file: Path) -> list[str]:
    """Say what a backup holds of the user's own files."""
    with zipfile.ZipFile(file) as archive:
        names = {one.rpartition("/")[2] for one in archive.namelist()}
    tasks = file_tasks.built_in().values()
    kinds = {LEDGER_PREFIX + name: words for task in tasks for name, words in task.ledgers.items()} | _PRIVATE
    return list(dict.fromkeys(words for name, words in kinds.items() if name in names))


_PRIVATE = {
    rules.FILE: "the words that you have replaced in your texts",
    "data": "the names of the files or folders that you train on",
}


def _content(folder: SwarmFolder, name: str) -> bytes:
    if name == "servers":  # a pairing that is under way will long be over when this is restored
        return msgspec.msgpack.encode([one for one in ServerList(folder).all() if one.code is None])
    return read_private(folder.path / name)


def left_out_bytes(home: Home, file: Path) -> int:
    """Return the size of the shared files of this founder's swarms that did not fit into a backup."""
    with zipfile.ZipFile(file) as archive:
        saved = set(archive.namelist())
    founded = [folder for folder in Swarms(home.swarms).all() if (folder.path / "root").exists()]
    shared = [one for folder in founded for one in folder.files.glob("[0-9a-f]" * 64)]
    return sum(one.stat().st_size for one in shared if one.relative_to(home.path).as_posix() not in saved)


def restore(home: Home, file: Path) -> int:
    """Restore a backup and return the number of swarms in the home. Intact files that are newer stay.

    Raises:
        ConfigError: the file is not a backup, or the home is in a swarm under another identity.
    """
    try:
        names, identity = _checked(file)
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, KeyError, OSError, ValueError) as error:
        raise ConfigError(
            f"{file} is not a p2ptrain backup: {error}", "`p2ptrain identity backup` creates one"
        ) from None
    home.prepare()
    if _is_a_member(home) and read_private(home.identity) != identity:
        raise ConfigError(
            f"{home.path} is already in a swarm under another identity",
            "restore into another folder with --home, or leave those swarms first",
        )
    for name in names:
        refuse_later((home.path / name).parent)
    with zipfile.ZipFile(file) as archive:
        # A swarm's record comes last, because it makes the folder a swarm.
        for name in sorted(names, key=lambda one: one.endswith("swarm.msgpack")):
            target, data = home.path / name, archive.read(name)
            durable.make_folder(target.parent)
            if _is_wanted(target, data):
                durable.write(target, data)
            if target.name == rules.FILE:
                _restore_privacy_settings(home, target.parent)
    swarms = Swarms(home.swarms).all()
    for folder in swarms:
        folder.prepare()
        with suppress(ConfigError):  # told when that swarm starts
            folder.migrate(looks_again=True)
    Identity.load(home.identity)
    return len(swarms)


def _is_a_member(home: Home) -> bool:
    """Return False also if the home's identity is damaged, or was made anew in place of a lost one."""
    for folder in Swarms(home.swarms).all():
        with suppress(ConfigError):
            if folder.membership().member.peer == Identity.load(home.identity).peer:
                return True
    return False


def _restore_privacy_settings(home: Home, files: Path) -> None:
    """`start` makes a swarm's rules follow the settings, which on a new computer lack the user's words."""
    with suppress(ConfigError):  # `start` names damaged settings and rules
        saved = rules.read(files)
        if saved and saved.words and not load_config(home.config).privacy.words:
            settings.write(home.config, "privacy.words", settings.in_toml(saved.words))


def _is_wanted(target: Path, data: bytes) -> bool:
    """Return whether a file of the backup should replace what is there, which may hold later decisions."""
    if not target.exists():
        return True
    if target.name.startswith(LEDGER_PREFIX):  # it only ever grows
        return not _is_ledger(target)
    folder = SwarmFolder(target.parent)
    try:
        match target.name:
            case "state":
                return is_newer(folder.membership().root_key, data, folder.state())
            case "membership":
                return decode_membership(data).member.expires > folder.membership().member.expires
            case name if name in _READERS:
                _READERS[name](folder)
                return False
    except P2PTrainError:  # it is damaged, which is what a backup is for
        return True
    return True


_READERS: dict[str, Callable[[SwarmFolder], object]] = {
    "swarm.msgpack": SwarmFolder.record,
    "contacts.msgpack": SwarmFolder.contacts,
    "issuer": SwarmFolder.issuer,
    "admissions": SwarmFolder.admitted,
    "standby": SwarmFolder.standby,
    "votes": SwarmFolder.tally,
    "own-votes": SwarmFolder.tally,
    "data": SwarmFolder.own_data,
    "invites": lambda folder: Invites(folder).listed(wall_clock()),
    "servers": lambda folder: ServerList(folder).all(),
    "paired": paired_options,
    "credit": lambda _: None,  # the daemon recovers it from other members
    _BANS: lambda home: PeerRegistry(home.path / _BANS),
}
"""The files that change after a backup, each with a function that fails if it is damaged."""


def _checked(file: Path) -> tuple[list[str], bytes]:
    """Return the names of a backup's files, and its identity. Raise ValueError unless all of it is sound."""
    with zipfile.ZipFile(file) as archive:
        entries = archive.infolist()
        for entry in entries:
            if ALLOWED_PATH.fullmatch(entry.filename) is None:
                raise ValueError(f"it contains `{entry.filename[:80]}`")
            if entry.file_size > (LEDGER_BYTES_MAX if LEDGER_PREFIX in entry.filename else PRIVATE_BYTES_MAX):
                raise ValueError("it is too large")
        if sum(entry.file_size for entry in entries) > BYTES_MAX:
            raise ValueError("it is too large")
        if damaged := archive.testzip():
            raise ValueError(f"`{damaged}` is damaged")
        return archive.namelist(), archive.read(IDENTITY)
