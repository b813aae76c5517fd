"""What a daemon measured, second by second, in one SQLite file: it outlives kills, and curves come from it.

Beside the points stands from whom the own weights descend, and who was there. One thread writes. The file
stays below a number of points: when there are too many, every second one of the older half goes, so that the
curve of a month is as long as that of a day.

Who was there, and how much each had done by then: what a history keeps of other members.

From whom the own weights descend, as strategies note it: what `p2ptrain history` shows below the curve.
"""

import contextlib
import math
import sqlite3
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from queue import SimpleQueue
from typing import Generic, TypeVar

import msgspec
from msgspec import Struct

from p2ptrain.control.api import Point, Sighting, Turn
from p2ptrain.node.view import PeerView
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.errors import ConfigError

EVENTS = ("restarted", "adopted", "caught_up", "result")

TURNS_MAX = 5_000
"""Older ones are forgotten (guess)."""


def turn_of(note: Note, time: float, boot: int, step: int) -> Turn:
    """Make a turn of a note; `step` where the note says none."""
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


FOLLOWED_MAX = 50
"""Members beyond these are not followed: no picture shows more (guess)."""

GROWTH = 1.02
"""A member's samples are kept when they have grown so much: as fine as a curve can show, at most 50 rows for
each e-fold, however long training lasts."""

SIGHTINGS_MAX = 20_000
"""Older ones are forgotten. 50 members that come and go once a day fill it in half a year (guess)."""


class _Last(Struct):
    connected: bool
    samples: int


class Presence:
    """Notices members that come, go, or got further."""

    def __init__(self, boot: int) -> None:
        self._boot = boot
        self._last: dict[str, _Last] = {}

    def news(self, peers: Sequence[PeerView], time: float) -> list[Sighting]:
        """Return what is new since the last time this was asked; `time`: seconds since 1970, UTC."""
        return [
            Sighting(
                time=time,
                boot=self._boot,
                peer=peer.peer,
                name=peer.name,
                connected=peer.connected,
                samples=peer.samples or 0,
            )
            for peer in peers
            if self._is_new(peer)
        ]

    def _is_new(self, peer: PeerView) -> bool:
        samples, last = peer.samples or 0, self._last.get(peer.peer)
        if last is None:
            if len(self._last) >= FOLLOWED_MAX or not (peer.connected or samples):
                return False
        elif last.connected == peer.connected and samples <= GROWTH * last.samples:
            return False
        self._last[peer.peer] = _Last(peer.connected, samples)
        return True


FILE = "history.sqlite"
DAMAGED = "history.damaged.sqlite"

POINTS_MAX = 20_000
"""1.7 MB (measured). Five hours of one point a second are kept whole. Guess."""

WAITING_MAX = 100
"""Points that wait for a slow disk; more are left out."""

GATHER_S = 5.0
"""So long entries are gathered for one write: disks want to rest. A kill costs that much of a curve."""

BUSY_S = 5.0
"""Somebody reads: so long a write waits."""

END_S = 10.0
"""So long the daemon's end waits for the last write."""

SPOILT = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR)
"""The file is damaged, or its tables are others. All else is the disk's fault, or another program's."""

T = TypeVar("T", bound=Struct)


class Table(Generic[T]):
    """Values of one type as rows, a column a field; a file of an older version may lack the newer ones."""

    def __init__(self, name: str, type_: type[T]) -> None:
        self._name = name
        self._type = type_
        self._fields = msgspec.structs.fields(type_)

    def prepare(self, connection: sqlite3.Connection) -> None:
        """Make the table, or the columns that an older version did not have.

        Raises:
            sqlite3.Error: it is of something else, or damaged.
        """
        names = ", ".join(field.name for field in self._fields)
        connection.execute(f"CREATE TABLE IF NOT EXISTS {self._name} (id INTEGER PRIMARY KEY, {names})")
        missing = self._missing(connection)
        self._select(connection, missing, "DESC LIMIT 1").fetchone()
        for field in missing:
            default = "NULL" if field.default is None else repr(field.default)
            connection.execute(f"ALTER TABLE {self._name} ADD COLUMN {field.name} DEFAULT {default}")

    def insert(self, connection: sqlite3.Connection, value: T) -> int:
        """Add a row; return its number."""
        names = ", ".join(field.name for field in self._fields)
        marks = ", ".join("?" * len(self._fields))
        row = [_plain(one) for one in msgspec.structs.astuple(value)]
        insert = f"INSERT INTO {self._name} ({names}) VALUES ({marks})"  # noqa: S608 - constants
        return connection.execute(insert, row).lastrowid or 0

    def read(self, connection: sqlite3.Connection) -> list[T]:
        """Return all rows, the oldest first.

        Raises:
            sqlite3.Error: it is of something else, or damaged.
        """
        rows = self._select(connection, self._missing(connection))
        names = [column[0] for column in rows.description]
        return [self._type(**dict(zip(names, row, strict=True))) for row in rows]

    def _missing(self, connection: sqlite3.Connection) -> list[msgspec.structs.FieldInfo]:
        """Return which fields have no column, of those that can do without."""
        held = {name for _, name, *_ in connection.execute(f"PRAGMA table_info({self._name})")}
        return [field for field in self._fields if field.name not in held and not field.required]

    def _select(
        self, connection: sqlite3.Connection, missing: list[msgspec.structs.FieldInfo], order: str = ""
    ) -> sqlite3.Cursor:
        names = ", ".join(field.name for field in self._fields if field not in missing)
        return connection.execute(f"SELECT {names} FROM {self._name} ORDER BY id {order}")  # noqa: S608 - constants


_POINTS = Table("points", Point)
_TURNS = Table("turns", Turn)
_SIGHTINGS = Table("sightings", Sighting)

Entry = Point | Turn | Sighting


class History:
    """Writes points into a folder's file.

    Args:
        say: takes what the owner should read, in the thread that writes.
    """

    def __init__(self, folder: Path, say: Callable[[str], None], points_max: int = POINTS_MAX) -> None:
        self._folder = folder
        self._say = say
        self._points_max = points_max
        self._waiting: SimpleQueue[Entry] = SimpleQueue()
        self._ending = threading.Event()
        self._connection: sqlite3.Connection | None = None
        self._spoilt = 0
        self._has_gap = False
        self._thread = threading.Thread(target=self._write, name="history", daemon=True)
        self._thread.start()

    def add(self, entry: Entry) -> None:
        """Keep it, soon; never waits."""
        if self._waiting.qsize() < WAITING_MAX:
            self._waiting.put(entry)

    def close(self) -> None:
        """Write what waits, and end."""
        self._ending.set()
        self._thread.join(END_S)

    def _write(self) -> None:
        """Write until the end; a file that cannot be used is set aside, and if that fails nothing is kept."""
        ends = False
        while not ends:
            ends = self._ending.wait(GATHER_S)
            entries = [self._waiting.get() for _ in range(self._waiting.qsize())]
            if entries and not self._keep(entries):
                self._keep(entries)
        if self._connection is not None:
            self._connection.close()

    def _keep(self, entries: list[Entry]) -> bool:
        """Write entries; say whether there is nothing better to try, as there is once with a new file.

        A full disk harms no file, nor does another program that holds it: what comes meanwhile is left out.
        """
        if self._spoilt > 1:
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
            if isinstance(error, sqlite3.Error) and _is_spoilt(error):
                self._spoilt += 1
                self._set_aside(error)
                return False
            if not self._has_gap:
                self._say(f"the history has a gap until this is over: {error}")
            self._has_gap = True
            return True
        self._has_gap = False
        return True

    def _insert(self, connection: sqlite3.Connection, entry: Entry) -> None:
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
            for ending in ("-wal", "-shm"):
                path.with_name(FILE + ending).unlink(missing_ok=True)
            path.replace(self._folder / DAMAGED)
        self._say(
            f"the history cannot be written: {error}; a new one begins, the old one is kept as {DAMAGED}"
        )


def read(folder: Path) -> list[Point]:
    """Return the points of a folder, the oldest first; a daemon may be writing.

    Raises:
        ConfigError: there are none, or the file is damaged.
    """
    return _read(folder, _POINTS)


def read_turns(folder: Path) -> list[Turn]:
    """Return the turns of a folder, the oldest first.

    Raises:
        ConfigError: there is no history, or the file is damaged.
    """
    return _read(folder, _TURNS)


def read_sightings(folder: Path) -> list[Sighting]:
    """Return the other members as they came and went, the oldest first.

    Raises:
        ConfigError: there is no history, or the file is damaged.
    """
    return _read(folder, _SIGHTINGS)


def _read(folder: Path, table: Table[T]) -> list[T]:
    path = folder / FILE
    if not path.exists():
        raise ConfigError("there is no history yet", "`p2ptrain start` begins one")
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=BUSY_S)) as connection:
            return table.read(connection)
    except sqlite3.Error as error:
        if "no such table" in str(error) and table is not _POINTS:
            return []  # an older daemon wrote it
        hint = "`p2ptrain start` sets it aside and begins another" if _is_spoilt(error) else "try it again"
        raise ConfigError(f"{path} cannot be read: {error}", hint) from None


def _open(folder: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(folder / FILE, timeout=BUSY_S)
    try:
        connection.execute("PRAGMA journal_mode=WAL")
        connection.execute("PRAGMA synchronous=NORMAL")
        if connection.execute("PRAGMA quick_check(1)").fetchone() != ("ok",):
            raise sqlite3.DatabaseError("it is damaged")
        _POINTS.prepare(connection)
        _TURNS.prepare(connection)
        _SIGHTINGS.prepare(connection)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _is_spoilt(error: sqlite3.Error) -> bool:
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)  # without one, `_open` has found it out
    return code & 0xFF in SPOILT  # the rest says more of the same


def _plain(value: object) -> object:
    """NaN and infinity say nothing in a curve."""
    return None if isinstance(value, float) and not math.isfinite(value) else value
