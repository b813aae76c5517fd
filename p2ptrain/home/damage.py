"""Finds a swarm's lasting files that are damaged or have gone, for whatever the user looks at.

A reader that can do without such a file goes on in silence, and relies on this module to tell the user.
The file `inventory` lists which of them were there, so that one that has gone differs from one that never
was. Whoever deletes them on purpose first calls `SwarmFolder.drop_inventory`.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2ptrain.control.api import Finding
from p2ptrain.home import result as home_result
from p2ptrain.home.swarms import INVENTORY, SwarmFolder
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system import durable, portable
from p2ptrain.trainer import swarm_files

BACKUP = "`p2ptrain identity restore FILE` brings it back from a backup"
MEMBERS = "other members send it again; without any, it is lost"


class Lasting(NamedTuple):
    """Some files, by their path from the swarm's folder. `check` raises ValueError if one is damaged."""

    pattern: str
    holds: str
    repair: str
    check: Callable[[Path], object]


def _msgpack(file: Path) -> None:
    msgspec.msgpack.decode(portable.retry_while_locked(file.read_bytes), type=msgspec.Raw)


def _json(file: Path) -> None:
    json.loads(portable.retry_while_locked(file.read_bytes))


def _not_empty(file: Path) -> None:
    """For files whose readers name any other damage, or whose other damage does no harm."""
    if not file.stat().st_size:
        raise ValueError


def _safetensors(file: Path) -> None:
    """Compare the size with the header's. The checksum is for whoever reads the tensors."""
    with portable.retry_while_locked(lambda: file.open("rb")) as stream:
        header_bytes = int.from_bytes(stream.read(8), "little")
        header = json.loads(stream.read(min(header_bytes, swarm_files.JSON_BYTES_MAX)))
        size = stream.seek(0, 2)
    ends = [one["data_offsets"][1] for name, one in header.items() if name != "__metadata__"]
    if size != 8 + header_bytes + max(ends, default=0):
        raise ValueError


def _settings(file: Path) -> None:
    """A user may make an empty file, so that is named only if it has had settings."""
    if not file.stat().st_size:
        raise FileNotFoundError


def _stamp(file: Path) -> None:
    if [len(one) for one in file.read_bytes().split()] != [64] * 4:
        raise ValueError


CHECKPOINT = "checkpoint/checkpoint.safetensors"
_MOVED_CHECKPOINTS = "checkpoint.newer.*", "before-restart.*"
"""One that is being saved, and one that a script has put aside."""

CONSENT = "consent"

LASTING = (
    Lasting("../../identity.pem", "this computer's key", BACKUP, _not_empty),
    Lasting("../../config.toml", "your settings", "check them with `p2ptrain config list`", _settings),
    Lasting("../../peers.json", "your aliases and bans", BACKUP, _json),
    Lasting("../../manners.json", "your pause and the traffic so far", "the traffic counts from 0", _json),
    Lasting("swarm.msgpack", "the swarm's manifest", f"{BACKUP}, or join again", _msgpack),
    Lasting("membership", "your certificates", f"{BACKUP}, or join again", _not_empty),
    Lasting("root", "the founder's key", BACKUP, _not_empty),
    Lasting("issuer", "the key that admits members", BACKUP, _not_empty),
    Lasting("admissions", "the list of admitted members", BACKUP, _msgpack),
    Lasting("invites", "the invites", f"{BACKUP}, or make new ones", _msgpack),
    Lasting("servers", "the list of servers", BACKUP, _msgpack),
    Lasting("paired", "this server's options", BACKUP, _msgpack),
    Lasting("state", "the founder's decisions", f"{BACKUP}; members send it too", _not_empty),
    Lasting("contacts.msgpack", "the members' addresses", "join again if nobody connects", _msgpack),
    Lasting("data", "the place of your files", "name them again with `p2ptrain start --data`", _msgpack),
    Lasting("data-stamp", "what your files were like", "changes to them so far go unmentioned", _stamp),
    Lasting(CONSENT, "what you have agreed to", "you will be asked again", _not_empty),
    Lasting("agreed", "the stage that you have agreed to", "you will be asked again", _not_empty),
    Lasting("files/replacing", "what is replaced in your texts", "`p2ptrain start` writes it again", _json),
    Lasting("head/entries", "the members' summaries", MEMBERS, _msgpack),
    Lasting("account.json", "the account of the run", MEMBERS, _json),
    Lasting("result", "which weights are the result", "`p2ptrain start` chooses anew", _msgpack),
    Lasting("snapshots", "the list of snapshots", MEMBERS, _not_empty),
    Lasting(
        CHECKPOINT, "the latest weights", "earlier weights, or a member's, take their place", _safetensors
    ),
    Lasting("checkpoint/data.json", "the caveats on scores", "`p2ptrain start` finds them again", _json),
    Lasting("history.sqlite", "the run's curves", "they begin anew", Path.stat),
    Lasting("stages/*/manifest", "a stage's settings", "that stage cannot be exported", _not_empty),
    Lasting(f"stages/*/{CHECKPOINT}", "a stage's last weights", "another member may have them", _safetensors),
    Lasting("stages/*/result", "which weights are a stage's result", "another member may know", _msgpack),
)


def find(folder: SwarmFolder) -> list[Finding]:
    """Return what is wrong with a swarm's files, and with those of its home. This changes nothing."""
    listed = _inventory(folder)
    found = []
    for kind, name in _kinds(folder, listed or []):
        state = _state_of(folder, kind, name)
        if state == "damaged" or (state == "missing" and name in (listed or [])):
            seen = f"{_path(folder, name)} is {state}: it had {kind.holds}"
            found.append(Finding(f"file {name}", "warning", seen, kind.repair))
    for file in _spoilt_weights(folder):
        seen = f"{file} is damaged or missing: it had the weights of the result"
        found.append(Finding("file of the result", "warning", seen, "`p2ptrain start` chooses anew"))
    if listed is None:
        seen = f"{folder.path / INVENTORY} is damaged: it had the list of this swarm's files"
        found.append(Finding(f"file {INVENTORY}", "warning", seen, "`p2ptrain start` writes it again"))
    return found


def discard_spoilt_weights(folder: SwarmFolder) -> None:
    """Call this before a node starts. It can do without a file, but not with one that cannot be read."""
    for file in _spoilt_weights(folder):
        portable.discard(file)


def _spoilt_weights(folder: SwarmFolder) -> Iterator[Path]:
    if (stored := home_result.read(folder)) is None:
        return
    result = stored.result
    for offer in filter(None, {result.offer, result.settled_offer}):
        file = folder.blobs / offer.blob
        try:
            if file.stat().st_size != offer.size_bytes:
                yield file
        except OSError:
            # Until the end, a daemon may be replacing them.
            if result.is_final and result.kept is not None and offer == result.offer:
                yield file


def has_gone(folder: SwarmFolder, name: str) -> bool:
    """Return whether a file has been here and is missing, as opposed to one that never was."""
    return name in (_inventory(folder) or []) and not (folder.path / name).exists()


def take_inventory(folder: SwarmFolder) -> None:
    """Note the files that are whole. One that has gone is then no longer named, so tell the user first."""
    names = [name for kind, name in _kinds(folder, []) if _state_of(folder, kind, name) == "whole"]
    if names != _inventory(folder):
        with suppress(OSError):  # the resource policy reports a full disk
            durable.write(folder.path / INVENTORY, msgspec.json.encode(names))


def _inventory(folder: SwarmFolder) -> list[str] | None:
    """Return None if it is damaged."""
    try:
        return msgspec.json.decode(
            portable.retry_while_locked((folder.path / INVENTORY).read_bytes), type=list[str]
        )
    except FileNotFoundError:
        return []
    except OSError, ValueError:
        return None


def _kinds(folder: SwarmFolder, listed: list[str]) -> Iterator[tuple[Lasting, str]]:
    for kind in (*LASTING, *_shared_files(folder)):
        if "*" not in kind.pattern:
            yield kind, kind.pattern
            continue
        names = {one.relative_to(folder.path).as_posix() for one in folder.path.glob(kind.pattern)}
        names |= {one for one in listed if Path(one).match(kind.pattern)}
        yield from ((kind, one) for one in sorted(names))


def _shared_files(folder: SwarmFolder) -> Iterator[Lasting]:
    """Yield the files that the manifest names, such as the tokeniser."""
    with suppress(P2PTrainError):  # the manifest's own file is named then
        for setting, value in folder.manifest().task_config.items():
            if str(value).startswith("blob:"):
                blob, size = swarm_files.parse(value)
                yield Lasting(
                    f"files/{blob}", f"the model's `{setting}`", f"{BACKUP}; members send it too", _has(size)
                )


def _has(size_bytes: int) -> Callable[[Path], None]:
    def check(file: Path) -> None:
        if file.stat().st_size != size_bytes:
            raise ValueError

    return check


def _path(folder: SwarmFolder, name: str) -> Path:
    return folder.path.parents[1] / Path(name).name if name.startswith("..") else folder.path / name


def _has_come_back(file: Path) -> bool:
    try:
        return file.stat().st_size > 0
    except OSError:
        return False


def _state_of(folder: SwarmFolder, kind: Lasting, name: str) -> str:
    """Return "whole", "damaged" or "missing"."""
    file = _path(folder, name)
    try:
        kind.check(file)
    except FileNotFoundError:
        has_moved = name == CHECKPOINT and any(any(folder.checkpoint.glob(one)) for one in _MOVED_CHECKPOINTS)
        return "whole" if has_moved or _has_come_back(file) else "missing"
    except OSError:  # another program has it open, or its reader explains that
        return "whole"
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return "damaged"
    return "whole"
