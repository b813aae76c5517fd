"""Divides the swarm's data among members of any speed, so that nothing is repeated before all is read.

All members follow one endless order of examples, each from its own start. A member reads on until it meets
what has been read, and then jumps into the middle of an unread stretch. The first half stays with whoever is
reading there. Jumps are rare, so members can fetch their data well ahead.

Invariants:

1. What a member knows as read only grows, and knowledge is merged by union. So messages may be lost,
   repeated or late, and any member can lead.
2. A member never begins steps at a position that it knows as read.
3. It enters a pass only once all earlier ones are read, apart from `LEFT_OVER`.
"""

import math
from random import Random
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import Message, Natural
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.strategies.diloco.rounds import ranges
from p2ptrain.strategies.diloco.rounds.ranges import RANGES_MAX, Range, Ranges
from p2ptrain.strategies.diloco.state.member import Member

LEFT_OVER = 1 / 64
"""Each jump takes a download, so nobody jumps for the last of a pass. Those who are there finish it."""

PASSES_MAX = 8
"""If a run has more passes, several count as one. Short ones would end before the members heard of it."""

TELL_SHARE = 1 / 1024
TELL_S: Seconds = 120.0
"""A member tells its leader after so much of a pass, or after this time."""

WORK_FACTOR = 3
UNSENT_STEPS = 2048
"""More is read than is in the model: some work is lost, and some is under way. A claim of more than this is
ignored, or a liar could make everybody skip most of the data."""


class DataRead(Message, frozen=True):
    """All positions that the sender knows as read. A member sends it to its leader, which replies in kind."""

    read: Annotated[tuple[tuple[Natural, Natural], ...], Meta(max_length=RANGES_MAX)]
    is_reply: bool


class ReadingMemory(Struct, frozen=True):
    read: Ranges
    offset: int


class Reading:
    """One member's place in the data. A server only passes on what it hears."""

    def __init__(self, member: Member, ready: TrainerReady) -> None:
        self._member = member
        self._start = ready.data_start
        goal = member.ctx.count.planned * ready.batch
        joined = max(1, math.ceil(goal / PASSES_MAX / max(1, ready.data_examples)))
        self._pass = member.pass_examples = joined * ready.data_examples
        self._home = joined * ready.data_start
        self._offset = self._home  # the position, less the member's samples
        self._began = self._home + ready.samples  # where it last jumped to
        self._told: tuple[PeerId | None, Seconds, int] = None, 0.0, 0
        self.read: Ranges = ()

    def memory(self) -> ReadingMemory | None:
        return ReadingMemory(self.read, self._offset) if self._pass else None

    def resume(self, memory: ReadingMemory) -> None:
        self.read = memory.read
        self._offset = memory.offset
        self._began = self._position

    @property
    def _position(self) -> int:
        return self._offset + self._member.work.samples

    def stretch(self, samples: int) -> Range | None:
        """Return the positions since the last jump, up to a count of this member's examples."""
        return (self._began, max(self._began, self._offset + samples)) if self._pass else None

    def direct(self, train: Train, leader: PeerId | None) -> Train:
        """Lead the next steps to unread examples, and end them where those end."""
        if not self._pass:
            return train
        self.read = ranges.union([*self.read, (self._began, self._position)])
        if leader is not None:
            self._tell(leader)
        batch = train.batch or self._member.work.batch
        begin, end = next_stretch(
            self.read, self._position, self._home, self._pass, batch, self._member.ctx.rng
        )
        if begin != self._position:
            self._offset += begin - self._position
            self._began = begin
            self._told = None, 0.0, 0
        steps = min(train.steps, math.ceil((end - begin) / batch))
        return replace(train, steps=steps, skip=self._offset - self._start)

    def _tell(self, leader: PeerId) -> None:
        member = self._member
        told, told_at, samples = self._told
        has_news = member.work.samples - samples >= TELL_SHARE * self._pass
        if leader != told or has_news or member.ctx.now - told_at >= TELL_S:
            self._told = leader, member.ctx.now, member.work.samples
            member.out.send(leader, DataRead(self.read, is_reply=False))

    def on_message(self, sender: PeerId, message: DataRead) -> None:
        member = self._member
        both = ranges.union([*self.read, *message.read])
        work = member.history.tip.work + member.catalogue.lost  # what a rollback has undone was still read
        if ranges.size(both) <= WORK_FACTOR * work + UNSENT_STEPS * member.work.batch:
            self.read = both
        if not message.is_reply:
            member.out.send(sender, DataRead(self.read, is_reply=True))


def next_stretch(read: Ranges, position: int, home: int, examples: int, batch: int, rng: Random) -> Range:
    """Return unread positions for a member at `position`. In a pass of `examples`, it starts at `home`."""
    first, unread = _open_pass(read, examples, batch)
    for wanted in (position, first + home):
        ahead = ranges.gaps(read, (wanted, first + examples))
        if ahead and ahead[0][0] == wanted:
            return ahead[0]
    # Chance keeps apart those who jump before they hear of each other.
    begin, end = rng.choices(unread, [ranges.length(one) ** 2 for one in unread])[0]
    batches = round(rng.uniform(0.35, 0.65) * (end - begin) / batch)
    return max(begin, end - batch * max(1, batches)), end


def _open_pass(read: Ranges, examples: int, batch: int) -> tuple[int, list[Range]]:
    """Return where the first unfinished pass begins, and its stretches that are worth a jump."""
    first = 0
    while True:
        unread = ranges.gaps(read, (first, first + examples))
        unread = [one for one in unread if ranges.length(one) >= min(2 * batch, examples)]
        if ranges.size(unread) > LEFT_OVER * examples:
            return first, unread
        read_until = next((end for begin, end in read if begin <= first < end), first)
        first = max(first + examples, read_until - read_until % examples)
