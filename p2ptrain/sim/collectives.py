"""Lines of peers in virtual time: who asks for the same line takes its steps together.

Rings of peers in virtual time: who asks for the same reduction gets the mean of all, at the same moment.

What is lost on the way is sent again, as by TCP. A neighbour that is off, or cut off, breaks the ring: all
learn of it when the first of them has borne its silence.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from p2ptrain.protocol.effects import Reduce, Stage
from p2ptrain.protocol.inputs import Input, Layer, Reduced, ReduceFailed, Staged, Trained
from p2ptrain.protocol.types import PeerId, Ranges, Seconds
from p2ptrain.strategy.robust_mixing import bounded

if TYPE_CHECKING:
    from p2ptrain.sim.host import Host
    from p2ptrain.sim.world import World

NUMBER_BYTES = 4

Key = tuple[str, tuple[PeerId, ...], Ranges]


class RingsPart:
    """One peer in a ring, with what it gives; None: it has nothing usable."""

    def __init__(self, host: "Host", effect: Reduce, given: Any) -> None:
        self.host, self.effect, self.given = host, effect, given
        self.boot = host.boot

    @property
    def lives(self) -> bool:
        """Whether it still takes part."""
        return self.host.alive and self.host.boot == self.boot


class Rings:
    """All rings of a world."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._rings: dict[Key, dict[PeerId, RingsPart]] = {}

    def ask(self, host: "Host", effect: Reduce) -> None:
        """A host is ready for its part: it gives what it has now."""
        given = host.trainer.contribution(self._world.now, effect.ref, effect.ranges)
        key = (effect.name, effect.group, effect.ranges)
        part = RingsPart(host, effect, given)
        if host.peer not in effect.group or len(effect.group) < 2:
            return self._tell(part, ReduceFailed(effect.tag, "that is no ring for this peer"))
        ring = self._rings.setdefault(key, {})
        ring[host.peer] = part
        if given is None:
            self._end(key, "somebody has no usable weights", host.peer, 0.0)
        elif len(ring) == len(effect.group):
            self._world.after(self._duration_s(part), self._finish, key, ring)
        else:
            self._world.after(effect.silence_s, self._give_up, key, part)

    def _give_up(self, key: Key, part: RingsPart) -> None:
        """Somebody waited long enough for who is before it, or before those that wait too."""
        ring = self._rings.get(key, {})
        missing = self._missing(key[1], ring, part.host.peer)
        if ring.get(part.host.peer) is part and missing is not None and len(ring) < len(key[1]):
            self._end(key, "a peer gives nothing", missing, 0.0)

    def _missing(
        self, group: tuple[PeerId, ...], ring: dict[PeerId, RingsPart], peer: PeerId
    ) -> PeerId | None:
        """Return the nearest before a peer that is not there, or that its successor does not reach."""
        at = group.index(peer)
        for back in range(len(group)):
            reader, before = group[at - back], group[at - back - 1]
            part = ring.get(before)
            if part is None or not part.lives or not self._world.reaches(reader, before):
                return before
        return None

    def _finish(self, key: Key, ring: dict[PeerId, RingsPart]) -> None:
        """All had asked, and the time that it takes has passed."""
        if self._rings.get(key) is not ring:
            return  # it broke meanwhile
        group = key[1]
        parts = [ring[peer] for peer in group]
        first = next((part for part in parts if part.lives), None)
        if first is None:
            del self._rings[key]
            return
        silent = self._missing(group, ring, first.host.peer)
        if silent is not None:
            return self._world.after(first.effect.silence_s, self._break_off, key, ring, silent)
        weights = bounded([part.effect.weight for part in parts])
        mean = first.host.learner.mean(list(zip(weights, (part.given for part in parts), strict=True)))
        if mean is None:
            return self._end(key, "the mean is not finite", None, 0.0)
        del self._rings[key]
        for part in parts:
            self._count(part)
            refusal = part.host.learner.take_over(part.effect.out, part.effect.ranges, mean)
            tag = part.effect.tag
            seconds = self._duration_s(part)
            self._tell(part, ReduceFailed(tag, refusal) if refusal else Reduced(tag, seconds))

    def _break_off(self, key: Key, ring: dict[PeerId, RingsPart], silent: PeerId) -> None:
        """Who waited for a silent one gives up."""
        if self._rings.get(key) is ring:
            self._end(key, "a peer broke off", silent, 0.0)

    def _end(self, key: Key, reason: str, silent: PeerId | None, delay_s: Seconds) -> None:
        """There is no mean: the word goes around."""
        ring = self._rings.pop(key, {})
        for part in ring.values():
            mine = part.host.peer == silent
            self._tell(part, ReduceFailed(part.effect.tag, reason, None if mine else silent), delay_s)

    def _tell(self, part: RingsPart, answer: Input, delay_s: Seconds = 0.0) -> None:
        if part.lives:
            part.host.feed_later(delay_s, answer)

    def _bytes(self, part: RingsPart) -> float:
        """What leaves each peer: 2 (n - 1) / n of the numbers."""
        count = len(part.effect.group)
        return 2 * (count - 1) / count * len(part.given) * NUMBER_BYTES

    def _duration_s(self, part: RingsPart) -> Seconds:
        faults = self._world.faults
        sending_s = self._bytes(part) / faults.upload if faults.upload else 0.0
        return sending_s + 2 * (len(part.effect.group) - 1) * faults.latency_s

    def _count(self, part: RingsPart) -> None:
        moved = round(self._bytes(part))
        part.host.bytes_sent += moved


class StagesPart:
    """One peer in a line.

    line: all of it, in order; empty before everyone has asked.
    """

    def __init__(self, host: "Host", effect: Stage) -> None:
        self.host, self.effect = host, effect
        self.boot = host.boot
        self.line: tuple[StagesPart, ...] = ()
        self.is_over = False
        self.taken = 0
        self.loss_sum = 0.0
        self.seconds: Seconds = 0.0

    @property
    def lives(self) -> bool:
        """Whether it still takes part."""
        return not self.is_over and self.host.alive and self.host.boot == self.boot

    def take(self, trained: Trained, seconds: Seconds) -> None:
        """A step was taken."""
        self.host.trainer.last = trained
        self.taken += 1
        self.loss_sum += trained.loss
        self.seconds += seconds

    def end(self, reason: str = "", silent: PeerId | None = None) -> None:
        """Answer."""
        if not self.lives:
            return
        self.is_over = True
        last = self.host.trainer.last
        loss = self.loss_sum / self.taken if self.taken else math.nan
        tag, step, samples = self.effect.tag, last.step, last.samples
        staged = Staged(tag, step, samples, self.taken, loss, self.seconds, reason, silent)
        self.host.answer(0.0, staged)


class Stages:
    """All lines of a world."""

    def __init__(self, world: "World") -> None:
        self._world = world
        self._parts: dict[PeerId, StagesPart] = {}

    def ask(self, host: "Host", effect: Stage) -> None:
        """A host is ready for its part; it has one at a time."""
        self.stop(host, "another line was asked for")
        part = self._parts[host.peer] = StagesPart(host, effect)
        line = self._whole(part)
        if line:
            for one in line:
                one.line = line
            self._world.after(self._step_s(line), self._step, line)
        else:
            self._world.after(effect.meet_s, self._give_up, part)

    def stop(self, host: "Host", reason: str) -> None:
        """A host ends its part; the others learn of it at once."""
        part = self._parts.pop(host.peer, None)
        if part is not None:
            part.end(reason)

    # -- who is in it ------------------------------------------------------------------------------

    def _whole(self, part: StagesPart) -> tuple[StagesPart, ...]:
        """Return the line of a part if all of it have asked, else nothing."""
        line = [part]
        while (before := line[0].effect.before) is not None:
            if len(line) > len(self._parts) or not self._fits(before, line[0], before_it=True):
                return ()
            line.insert(0, self._parts[before])
        while (after := line[-1].effect.after) is not None:
            if len(line) > len(self._parts) or not self._fits(after, line[-1], before_it=False):
                return ()
            line.append(self._parts[after])
        return tuple(line)

    def _fits(self, peer: PeerId, part: StagesPart, *, before_it: bool) -> bool:
        """Say whether a neighbour has asked for the same line, and can be reached."""
        other, mine = self._parts.get(peer), part.effect
        if other is None or not other.lives or other.line or not self._reach(other, part):
            return False
        first, second = (other.effect, mine) if before_it else (mine, other.effect)
        ends_meet = first.after == (part if before_it else other).host.peer
        starts_meet = second.before == (other if before_it else part).host.peer
        same = (first.name, first.steps, first.micro) == (second.name, second.steps, second.micro)
        return same and ends_meet and starts_meet and first.layers[1] == second.layers[0]

    def _reach(self, one: StagesPart, other: StagesPart) -> bool:
        return self._world.reaches(one.host.peer, other.host.peer)

    def _give_up(self, part: StagesPart) -> None:
        """Nobody waits for ever."""
        if part.line or not part.lives:
            return
        missing = [peer for peer in (part.effect.before, part.effect.after) if peer is not None]
        part.end("the line did not come together", missing[0] if len(missing) == 1 else None)

    # -- its steps ---------------------------------------------------------------------------------

    def _step(self, line: tuple[StagesPart, ...]) -> None:
        """Everyone takes a step, unless somebody is gone."""
        broken = [not (one.lives and other.lives and self._reach(one, other)) for one, other in _pairs(line)]
        if any(broken) or not line[0].lives:
            return self._break(line, broken)
        shares = _shares(line)
        learner = line[0].host.learner
        taken = learner.step_in_line([(part.host.learner, part.effect) for part in line])
        for part, trained, share in zip(line, taken, shares, strict=True):
            part.take(trained, share * part.host.step_s)
        for one, other in _pairs(line):
            for host in (one.host, other.host):
                host.bytes_sent += learner.line_bytes
        if not all(math.isfinite(trained.loss) for trained in taken):
            for part, trained in zip(line, taken, strict=True):
                part.end("the line ended" if math.isfinite(trained.loss) else "its numbers are not finite")
        elif line[0].taken == line[0].effect.steps:
            for part in line:
                part.end()
        else:
            self._world.after(self._step_s(line), self._step, line)

    def _break(self, line: tuple[StagesPart, ...], broken: Sequence[bool]) -> None:
        """Who is next to a gap blames who is beyond it; the others only hear that it is over."""
        for at, part in enumerate(line):
            silent = None
            if at > 0 and broken[at - 1]:
                silent = line[at - 1]
            elif at < len(broken) and broken[at]:
                silent = line[at + 1]
            if silent is None or silent.is_over:  # it said so itself
                self._world.after(self._world.faults.latency_s, part.end, "the line ended")
            else:
                wait_s = part.effect.silence_s
                self._world.after(wait_s, part.end, "a neighbour is silent", silent.host.peer)

    def _step_s(self, line: tuple[StagesPart, ...]) -> Seconds:
        """A batch fills the line, flows at the pace of what is slowest, and drains."""
        micro, faults = line[0].effect.micro, self._world.faults
        times = [share * part.host.step_s / micro for part, share in zip(line, _shares(line), strict=True)]
        sent_bytes = line[0].host.learner.line_bytes / micro if len(line) > 1 else 0.0
        sending_s = sent_bytes / faults.upload if faults.upload else 0.0
        hops = len(line) - 1
        return sum(times) + 2 * hops * (faults.latency_s + sending_s) + (micro - 1) * max(*times, sending_s)


def _pairs(line: tuple[StagesPart, ...]) -> list[tuple[StagesPart, StagesPart]]:
    return list(pairwise(line))


def _shares(line: tuple[StagesPart, ...]) -> list[float]:
    """Which share of a step each of them computes."""
    layers: tuple[Layer, ...] = line[0].host.learner.layers
    total = sum(layer.cost for layer in layers)
    parts = [layers[part.effect.layers[0] : part.effect.layers[1]] for part in line]
    return [sum(layer.cost for layer in part) / total if total else 1 / len(line) for part in parts]
