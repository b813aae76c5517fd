"""Reads from the members' journals whose updates went into the means, whatever the members say of it."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2ptrain.home import journal
from p2ptrain.protocol.types import PeerId
from p2ptrain.strategies.diloco.messages import Record, held_share


class Round(NamedTuple):
    """A closed round. `opened` is the monotonic time at which its record first arrived anywhere."""

    opened: float
    opening: Record
    closing: Record

    @property
    def due(self) -> float:
        return self.opened + self.opening.wait_s

    def held(self, peer: PeerId) -> float:
        """Return the share of a member's update that is in the means; 0 if it was not in the round."""
        members = self.opening.members
        return held_share(self.closing.means, members.index(peer)) if peer in members else 0.0


def closed_rounds(homes: Iterable[Path], overlap: int) -> list[Round]:
    """Return the rounds in these homes' journals. A record closes the round that is `overlap` before it."""
    first: dict[int, tuple[float, Record]] = {}
    for file in (file for home in homes for file in home.glob("swarms/*/journal*")):
        for at, record in _records(file):
            if record.round not in first or at < first[record.round][0]:
                first[record.round] = at, record
    closed = [number for number in sorted(first) if number + overlap in first]
    return [Round(*first[number], first[number + overlap][1]) for number in closed]


def _records(file: Path) -> Iterator[tuple[float, Record]]:
    head = msgspec.msgpack.decode(next(journal._frames(file)), type=journal.Header)
    setup = journal.node_setup(journal.read_manifest(head.manifest), head.me, head.seed, head.contact)
    codec = journal.MessageCodec(setup.rules.messages, head.stage)
    opener = journal.Opener(journal._TrustingVerifier(), head.swarm, codec)
    for at, event in journal.events(file):
        opened = opener.receive(event.raw, event.via) if isinstance(event, journal._Received) else None
        if opened is not None and isinstance(opened.message, Record):
            yield at, opened.message
