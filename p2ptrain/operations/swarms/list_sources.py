"""The lists of swarms that the user follows. The last content of each is kept in the home, in `lists/`."""

import hashlib
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec import Struct

from p2ptrain.home.home import Home
from p2ptrain.net.admission.invite import PREFIX
from p2ptrain.net.admission.invite_link import read_invitation
from p2ptrain.net.admission.swarm_list import (
    ENTRIES_MAX,
    LIST_BYTES_MAX,
    UNREADABLE,
    ListedSwarm,
    ListEntry,
    SwarmList,
    merge,
    read_list,
    verify_entry,
)
from p2ptrain.net.admission.web import FETCH_S, fetch_all
from p2ptrain.net.trust.identity import read_private
from p2ptrain.operations.frontend import warn
from p2ptrain.protocol.errors import ConfigError, InviteError, P2PTrainError
from p2ptrain.system import durable

SOURCES_MAX = 64
"""All are fetched at the same time (guess)."""

LIST_NAME = "swarms.json"


class ListSource(Struct, frozen=True):
    """A followed list. Its first `writer` is remembered, as SSH remembers a host's key."""

    location: str
    writer: str
    written: int
    entries: list[ListEntry]

    def swarms(self) -> list[ListedSwarm]:
        return [swarm for swarm in map(verify_entry, self.entries) if swarm is not None]


class ListSources:
    """The followed lists of a home, by location."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._folder = home.path / "lists"
        self.followed: dict[str, ListSource] = {}
        for path in sorted(self._folder.glob("*.msgpack")):
            try:
                source = msgspec.msgpack.decode(read_private(path), type=ListSource)
                self.followed[source.location] = source
            except (OSError, *UNREADABLE):
                warn(f"{path} is damaged\n  fix: delete it, and add its list again with --from")

    def swarms(self) -> list[ListedSwarm]:
        """Return the merged lists, including withdrawals."""
        return merge(swarm for source in self.followed.values() for swarm in source.swarms())

    def refresh(self, added: Sequence[str], now: datetime) -> Iterator[tuple[str, P2PTrainError]]:
        """Read the followed and the added lists, and yield those that failed. They keep their content."""
        locations = list(dict.fromkeys([*self.followed, *added]))
        if len(locations) > SOURCES_MAX:
            raise ConfigError(f"at most {SOURCES_MAX} lists can be followed", "drop one with --forget")
        urls = list(filter(_is_url, locations))
        fetched = dict(zip(urls, fetch_all(urls, LIST_BYTES_MAX, FETCH_S), strict=True))
        for location in locations:
            data = fetched.pop(location) if location in fetched else _read_file(Path(location))
            if isinstance(data, P2PTrainError):
                yield location, data
                continue
            try:
                self._update(location, read_list(data, now))
            except ConfigError as error:
                yield location, error

    def forget(self, location: str) -> None:
        if self.followed.pop(location, None) is None:
            known = ", ".join(self.followed) or "none"
            raise ConfigError(f"you do not follow {location}", f"followed lists: {known}")
        self._path(location).unlink(missing_ok=True)

    def _update(self, location: str, new: SwarmList) -> None:
        old = self.followed.get(location) or ListSource(location, new.writer, 0, [])
        if new.writer != old.writer:
            raise ConfigError(
                f"it is now signed by {new.writer[:8]} instead of {old.writer[:8]}",
                "if you expect that, drop it with --forget and add it again",
            )
        if new.written < old.written:
            raise ConfigError("it is older than the copy read before", "try again later")
        if new.rejected:
            warn(f"{location}: forged or damaged entries left out: {new.rejected}")
        # The writer may drop a swarm, but not bring back a listing that was replaced or withdrawn.
        named = {swarm.swarm for swarm in new.swarms}
        kept = [swarm for swarm in old.swarms() if swarm.swarm in named or swarm.listing.profile is None]
        merged = sorted(merge([*new.swarms, *kept]), key=lambda swarm: swarm.swarm not in named)
        source = ListSource(
            location, new.writer, new.written, [one.entry for one in merged[: 2 * ENTRIES_MAX]]
        )
        self._home.prepare()
        self._folder.mkdir(exist_ok=True)
        durable.write(self._path(location), msgspec.msgpack.encode(source))
        self.followed[location] = source

    def _path(self, location: str) -> Path:
        return self._folder / f"{hashlib.sha256(location.encode()).hexdigest()[:16]}.msgpack"


def locate(text: str) -> str:
    """Return a list's URL or absolute path. A host, a folder or an invite link means its `swarms.json`."""
    if not text.isprintable():
        raise ConfigError("a list's address must be printable text", "check it, or rename the file")
    if not _is_url(text):
        path = Path(text).resolve()
        return str(path / LIST_NAME if path.is_dir() else path)
    url = text.partition("#")[0]
    try:
        url = f"{read_invitation(url).pages[0]}/"
    except InviteError, IndexError:
        if PREFIX in url.lower():
            raise ConfigError("this address holds an invite", "to use it, run `p2ptrain join`") from None
    return f"{url.rstrip('/')}/{LIST_NAME}" if url.endswith("/") or url.count("/") == 2 else url


def _is_url(location: str) -> bool:
    return location.lower().startswith(("http://", "https://"))


def _read_file(path: Path) -> bytes | ConfigError:
    try:
        if not path.is_file():
            return ConfigError("there is no such file", "give a file, or a URL that starts with https://")
        with path.open("rb") as file:
            return file.read(LIST_BYTES_MAX + 1)
    except OSError as error:
        return ConfigError(f"it cannot be read: {error.strerror}")
