"""A command replaces only what it wrote itself for the same swarm, and asks about anything else."""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from p2ptrain.operations import frontend
from p2ptrain.operations.outputs import receipts
from p2ptrain.operations.outputs.origin import Origin
from p2ptrain.protocol.errors import ConfigError, P2PTrainError, writing
from p2ptrain.system import durable

type Likeness = Callable[[Path, Origin], bool]
"""Tells from a file without a receipt whether it is this output. One that cannot be read may raise."""

NAMES_SHOWN = 5


def unlike_anything(_: Path, __: Origin) -> bool:
    return False


def check_writable(file: Path) -> None:
    if not file.parent.is_dir():
        raise ConfigError(f"{file} cannot be written: its folder does not exist")
    if file.is_dir() or not os.access(file if file.exists() else file.parent, os.W_OK):
        raise ConfigError(f"{file} cannot be written here", "choose a file in a folder you can write to")


class Outputs:
    """The files that one run of a command writes. Check each before any work is spent on it.

    A check may be repeated once more is known, and asks no question twice.

    overwrites: the value of a `--yes` that means just that, or None if the command has none. The usual one
    does not count, as scripts pass it to agree to other things.
    """

    def __init__(self, command: str, origin: Origin | None = None, overwrites: bool | None = None) -> None:
        self._command, self._overwrites = command, overwrites
        self.origin = origin or Origin()
        self._agreed: set[Path] = set()
        self._digests: dict[tuple[Path, int, int], bytes] = {}

    def check(self, file: Path, likeness: Likeness = unlike_anything) -> None:
        """Check a file that is written in place, and so may be a pipe. Raises unless it may be written."""
        check_writable(file)
        if not _is_stream(file):
            self.check_all([file], likeness)

    def check_all(self, files: Iterable[Path], likeness: Likeness = unlike_anything) -> None:
        """Check files that are deleted, or replaced by a new file. Raises unless all of them may be."""
        doubts = {file: why for file in files if (why := self._doubt(file, likeness))}
        if not doubts:
            return
        (first, why), *others = doubts.items()
        names = [one.name for one, _ in others[:NAMES_SHOWN]] + ["others"] * bool(others[NAMES_SHOWN:])
        problem = f"{first} already exists, and {why}" + (f"; see also {', '.join(names)}" if names else "")
        try:
            frontend.confirm(f"{problem}. Replace {'them' if others else 'it'}?", bool(self._overwrites))
        except ConfigError:
            way = "move it away" if self._overwrites is None else "add --yes to overwrite it"
            raise ConfigError(problem, f"choose another name, or {way}") from None
        self._agreed.update(doubts)

    @contextmanager
    def writing(self, file: Path) -> Iterator[None]:
        """Let the block write a checked file. If it is killed, only its likeness tells what it has left."""
        before = _state(file)
        receipts.drop(file)
        try:
            with writing(file):
                yield
            before = None
        finally:
            if _state(file) != before:  # so also half of it, if the block was interrupted
                self.note(file)

    def note(self, file: Path) -> None:
        """Keep the receipt of a file that has just been written."""
        with suppress(OSError):
            if not _is_stream(file):
                receipts.keep(file, self._command, self.origin.key, (receipts.digest_of(file),))
                receipts.sweep()

    def replace(self, new: list[Path], folder: Path, outdated: Sequence[Path] = ()) -> None:
        """Move staged files into a folder in this order, and then delete checked ones. Raises OSError.

        All receipts come first, so that a killed command can be repeated.
        """
        changes: dict[Path, list[bytes]] = {one: [] for one in outdated}
        changes |= {folder / one.name: [receipts.digest_of(one)] for one in new}
        for file, digests in changes.items():
            if file.is_file() and file not in self._agreed:
                digests.append(self._digest(file))
            receipts.keep(file, self._command, self.origin.key, tuple(digests))
        for one in new:
            durable.sync(one)
        for one in new:
            durable.move(one, folder / one.name)
        for one in outdated:
            durable.remove(one)
        for _ in new:
            receipts.sweep()

    def _doubt(self, file: Path, likeness: Likeness) -> str:
        """Return why a file must not simply be replaced, if so."""
        if file in self._agreed or not os.path.exists(file):
            return ""
        if not file.is_file():
            raise ConfigError(f"{file} cannot be written: it is not a regular file", "choose another name")
        with suppress(OSError, ValueError, RecursionError, P2PTrainError):
            if not file.stat().st_size:  # as `mktemp` leaves it
                return ""
            if (receipt := receipts.find(file)) is not None:
                return self._doubt_by(receipt, file)
            if likeness(file, self.origin):
                return ""
        return "is not known to come from this command" + (" and this swarm" if self.origin.folder else "")

    def _doubt_by(self, receipt: receipts.Receipt, file: Path) -> str:
        if self._digest(file) not in receipt.digests:
            return "has changed since p2ptrain wrote it"
        if receipt.command != self._command:
            return f"comes from `p2ptrain {receipt.command}`"
        if receipt.origin and self.origin.key and receipt.origin != self.origin.key:
            return f"comes from {self.origin.others}"
        return ""

    def _digest(self, file: Path) -> bytes:
        """Read each version of a file once, as weights can have gigabytes."""
        stat = file.stat()
        if (version := (file, stat.st_size, stat.st_mtime_ns)) not in self._digests:
            self._digests[version] = receipts.digest_of(file)
        return self._digests[version]


def _state(file: Path) -> tuple[int, ...] | None:
    with suppress(OSError):
        stat = file.stat()
        return stat.st_ino, stat.st_size, stat.st_mtime_ns
    return None


def _is_stream(file: Path) -> bool:
    """Return whether this is a pipe, a device, or a file into which the shell has turned our own output."""
    with suppress(OSError):
        stat = file.stat()
        return not file.is_file() or any(os.path.samestat(stat, os.fstat(handle)) for handle in (1, 2))
    return False
