"""The training history, in an SQLite file that survives crashes.

It holds curve points, the lineage of the local weights (turns) and peer presence (sightings). When there are
too many points, every second one in the older half is dropped, so a month takes no more space than a day.
"""

import contextlib
import math
import sqlite3
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue

import msgspec
from msgspec import Struct

from p2ptrain.control.api import Point, Sighting, Turn
from p2ptrain.node.lifecycle import PeerView
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.errors import ConfigError

LINEAGE_EVENTS = ("restarted", "adopted", "caught_up", "result")

TURNS_MAX = 5_000
"""Older turns are deleted (guess)."""

FOLLOWED_MAX = 50
"""No chart shows more members than this (guess)."""

GROWTH = 1.02
"""A member's sample count is recorded when it has grown by this factor. That is as fine as a curve can show,
and takes at most 50 rows per e-fold."""

SIGHTINGS_MAX = 20_000
"""Older sightings are deleted. 50 members that come and go daily reach this in half a year (guess)."""

FILE = "history.sqlite"
DAMAGED = "history.damaged.sqlite"

POINTS_MAX = 20_000
"""Keeps five hours at one point per second (guess), in 1.7 MB (measured)."""

WAITING_MAX = 100
"""Entries queued for a slow disk; further ones are dropped."""

BATCH_S = 5.0
"""Writes are batched this long to let the disk idle. A crash loses this much of the curve."""

BUSY_S = 5.0
"""How long to wait for a locked database."""

CLOSE_S = 10.0
"""How long shutdown waits for the last write."""

CORRUPTION_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The file is damaged or has another schema. Other errors come from the disk or another program."""


MetricsEntry = Point | Turn | Sighting


def turn_of(note: Note, time: float, boot: int, step: int) -> Turn:
    """Convert a lineage note to a turn. `step` is used if the note has none."""
    fields = note.fields
    named = fields.get("from", ())
    parents = [named] if isinstance(named, str) else list(named)
    if fields.get("with_own"):
        parents.insert(0, "own")
    return Turn(
        time=time,
        boot=boot,
        step=fields.get("step", step),
        event=note.event,
        how=str(fields.get("how", "")),
        parents=", ".join(parents),
        loss=fields.get("loss"),
    )


class PresenceTracker:
    """Detects members that connect, disconnect or make progress."""

    def __init__(self, boot: int) -> None:
        self._boot = boot
        self._last: dict[str, Sighting] = {}

    def changes(self, peers: Sequence[PeerView], time: float, *, is_last: bool = False) -> list[Sighting]:
        """Return the changes since the last call, however small if it `is_last`. `time` is Unix time."""
        changed = []
        for one in (peer for peer in peers if self._is_new(peer, is_last=is_last)):
            self._last[one.peer] = Sighting(
                time=time,
                boot=self._boot,
                peer=one.peer,
                name=one.name,
                connected=one.connected,
                samples=one.samples or 0,
                trains=one.trains,
            )
            changed.append(self._last[one.peer])
        return changed

    def _is_new(self, peer: PeerView, *, is_last: bool) -> bool:
        samples, last = peer.samples or 0, self._last.get(peer.peer)
        if last is None:
            return len(self._last) < FOLLOWED_MAX and bool(peer.connected or samples)
        growth = 1.0 if is_last or peer.finished else GROWTH  # final totals are exact, for the shares
        return (last.connected, last.trains) != (
            peer.connected,
            peer.trains,
        ) or samples > growth * last.samples


class StructTable[T: Struct]:
    """Stores structs as rows, with a column per field. A missing column reads as its field's default.

    Methods raise sqlite3.Error if the table is damaged or has another schema.
    """

    def __init__(self, name: str, type_: type[T]) -> None:
        self._name = name
        self._type = type_
        self._fields = msgspec.structs.fields(type_)

    def prepare(self, connection: sqlite3.Connection) -> None:
        """Create the table, or add its missing columns."""
        names = ", ".join(field.name for field in self._fields)
        connection.execute(f"CREATE TABLE IF NOT EXISTS {self._name} (id INTEGER PRIMARY KEY, {names})")
        missing = self._missing(connection)
        self._select(connection, missing, "DESC LIMIT 1").fetchone()
        for field in missing:
            default = "NULL" if field.default is None else repr(field.default)
            connection.execute(f"ALTER TABLE {self._name} ADD COLUMN {field.name} DEFAULT {default}")

    def insert(self, connection: sqlite3.Connection, value: T) -> int:
        """Add a row and return its id."""
        names = ", ".join(field.name for field in self._fields)
        marks = ", ".join("?" * len(self._fields))
        row = [_plain(one) for one in msgspec.structs.astuple(value)]
        insert = f"INSERT INTO {self._name} ({names}) VALUES ({marks})"  # noqa: S608 - constants
        return connection.execute(insert, row).lastrowid or 0

    def read(self, connection: sqlite3.Connection) -> list[T]:
        """Return all rows, oldest first."""
        rows = self._select(connection, self._missing(connection))
        names = [column[0] for column in rows.description]
        return [self._type(**dict(zip(names, row, strict=True))) for row in rows]

    def _missing(self, connection: sqlite3.Connection) -> list[msgspec.structs.FieldInfo]:
        """Return the optional fields that have no column."""
        columns = {name for _, name, *_ in connection.execute(f"PRAGMA table_info({self._name})")}
        return [field for field in self._fields if field.name not in columns and not field.required]

    def _select(
        self, connection: sqlite3.Connection, missing: list[msgspec.structs.FieldInfo], order: str = ""
    ) -> sqlite3.Cursor:
        names = ", ".join(field.name for field in self._fields if field not in missing)
        return connection.execute(f"SELECT {names} FROM {self._name} ORDER BY id {order}")  # noqa: S608 - constants


_POINTS = StructTable("points", Point)
_TURNS = StructTable("turns", Turn)
_SIGHTINGS = StructTable("sightings", Sighting)


class MetricsWriter:
    """Writes the history from a background thread, which also calls `warn`."""

    def __init__(self, folder: Path, warn: Callable[[str], None], points_max: int = POINTS_MAX) -> None:
        self._folder = folder
        self._warn = warn
        self._points_max = points_max
        self._queue: SimpleQueue[MetricsEntry] = SimpleQueue()
        self._closing = threading.Event()
        self._connection: sqlite3.Connection | None = None
        self._corruptions = 0
        self._has_gap = False
        self._thread = threading.Thread(target=self._write, name="history", daemon=True)
        self._thread.start()

    def add(self, entry: MetricsEntry) -> None:
        """Queue an entry without blocking."""
        if self._queue.qsize() < WAITING_MAX:
            self._queue.put(entry)

    def close(self) -> None:
        """Flush the queue and stop."""
        self._closing.set()
        self._thread.join(CLOSE_S)

    def _write(self) -> None:
        """Write until closed. A corrupt file is set aside; if the new one fails too, writing stops."""
        closing = False
        while not closing:
            closing = self._closing.wait(BATCH_S)
            entries = [self._queue.get() for _ in range(self._queue.qsize())]
            if entries and not self._commit(entries):
                self._commit(entries)
        if self._connection is not None:
            self._connection.close()

    def _commit(self, entries: list[MetricsEntry]) -> bool:
        """Write entries. Return False if the file was corrupt and the caller should retry with a new one.

        A full disk or a locked file does no damage: entries are dropped until it is resolved.
        """
        if self._corruptions > 1:
            return True
        try:
            self._connection = self._connection or _open(self._folder)
            with self._connection:
                for entry in entries:
                    self._insert(self._connection, entry)
        except (sqlite3.Error, OSError) as error:
            if self._connection is not None:
                self._connection.close()
                self._connection = None
            if isinstance(error, sqlite3.Error) and _is_corrupt(error):
                self._corruptions += 1
                self._set_aside(error)
                return False
            if not self._has_gap:
                self._warn(f"the history has a gap until this is resolved: {error}")
            self._has_gap = True
            return True
        self._has_gap = False
        return True

    def _insert(self, connection: sqlite3.Connection, entry: MetricsEntry) -> None:
        if isinstance(entry, Turn):
            last = _TURNS.insert(connection, entry)
            connection.execute("DELETE FROM turns WHERE id <= ?", (last - TURNS_MAX,))
        elif isinstance(entry, Sighting):
            last = _SIGHTINGS.insert(connection, entry)
            connection.execute("DELETE FROM sightings WHERE id <= ?", (last - SIGHTINGS_MAX,))
        elif _POINTS.insert(connection, entry) % 100 == 0:
            self._thin(connection)

    def _thin(self, connection: sqlite3.Connection) -> None:
        (count,) = connection.execute("SELECT COUNT(*) FROM points").fetchone()
        if count <= self._points_max:
            return
        (middle,) = connection.execute(
            "SELECT id FROM points ORDER BY id LIMIT 1 OFFSET ?", (count // 2,)
        ).fetchone()
        connection.execute(
            "DELETE FROM points WHERE id IN (SELECT id FROM (SELECT id, ROW_NUMBER() OVER (ORDER BY id)"
            " AS place FROM points WHERE id < ?) WHERE place % 2 = 0)",
            (middle,),
        )

    def _set_aside(self, error: Exception) -> None:
        path = self._folder / FILE
        with contextlib.suppress(OSError):
            for suffix in ("-wal", "-shm"):
                path.with_name(FILE + suffix).unlink(missing_ok=True)
            path.replace(self._folder / DAMAGED)
        self._warn(
            f"the history cannot be written: {error}; starting a new one and keeping the old one as {DAMAGED}"
        )


def read(folder: Path, *, or_empty: bool = False) -> list[Point]:
    """Return the points, oldest first. This is safe while a daemon is writing.

    Raises:
        ConfigError: the history is missing or damaged, unless `or_empty` is set.
    """
    return _read(folder, _POINTS, or_empty=or_empty)


def end_of(points: Sequence[Point]) -> Point | None:
    """Return the first point with the run's result, if it has ended. Every later start tests that again."""
    tested = [(one, one.test_loss) for one in points if one.step == points[-1].step]
    losses = [(one, loss) for one, loss in tested if loss is not None]
    return next((one for one, loss in losses if math.isclose(loss, losses[-1][1], rel_tol=1e-3)), None)


def read_turns(folder: Path, *, or_empty: bool = False) -> list[Turn]:
    """Like `read`, for the lineage of the local weights."""
    return _read(folder, _TURNS, or_empty=or_empty)


def read_sightings(folder: Path) -> list[Sighting]:
    """Like `read`, for the presence of other members."""
    return _read(folder, _SIGHTINGS)


def _read[T: Struct](folder: Path, table: StructTable[T], *, or_empty: bool = False) -> list[T]:
    path = folder / FILE
    if not path.exists():
        if or_empty:
            return []
        raise ConfigError("there is no history yet", "`p2ptrain start` creates one")
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=BUSY_S)) as connection:
            return table.read(connection)
    except sqlite3.Error as error:
        lacks_table = "no such table" in str(error) and table is not _POINTS
        if lacks_table or or_empty:
            return []
        hint = "`p2ptrain start` sets it aside and starts a new one" if _is_corrupt(error) else "try again"
        raise ConfigError(f"{path} cannot be read: {error}", hint) from None


def _open(folder: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(folder / FILE, timeout=BUSY_S)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=NORMAL")
        if connection.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
            raise sqlite3.DatabaseError("it is damaged")
        for table in (_POINTS, _TURNS, _SIGHTINGS):
            table.prepare(connection)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _is_corrupt(error: sqlite3.Error) -> bool:
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)  # the error from `_open` has no code
    return code & 0xFF in CORRUPTION_CODES  # ignore the extended result code


def _plain(value: object) -> object:
    """Store NaN and infinity as NULL: they cannot be plotted."""
    return None if isinstance(value, float) and not math.isfinite(value) else value
