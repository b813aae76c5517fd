"""What the node notes: counted, and told to the log.

How a run goes, kept for who watches and for the history: soon after something happened.

Makes points of a curve out of what a daemon's node hears and wants.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection
from typing import Protocol

from p2ptrain.control.api import Point, Sighting, Turn
from p2ptrain.daemon.control_server import Watching
from p2ptrain.daemon.driver import describe
from p2ptrain.daemon.history import EVENTS, History, Presence, turn_of
from p2ptrain.daemon.logs import QUIET, logger, sentence
from p2ptrain.daemon.runtime import now
from p2ptrain.net.channel.link import REPLACED
from p2ptrain.net.channel.traffic import Rates, TrafficBook
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.view import NodeView
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.effects import Effect, Note
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import OWN, PeerId, Seconds

_TRAINING = frozenset({effects.Train, effects.Stage})
_EXCHANGE = frozenset(
    {effects.Fetch, effects.Evaluate, effects.Combine, effects.Adopt, effects.Publish, effects.Reduce}
)

_HEARD = frozenset({inputs.Received, inputs.TimerFired, inputs.PeerDown})
_TALK = frozenset({effects.Send, effects.SetTimer, effects.Dial})
"""Most inputs mean no more than these, and show nowhere: messages, timers, a dial that failed."""

_UNSEEN = frozenset({inputs.Received, inputs.TimerFired, inputs.Saved})


class Recorder(Protocol):
    """Writes down what happened."""

    def record(self, at: Seconds, event: Input, effects: list[Effect]) -> None:
        """Take one input and its effects."""
        ...


class Meter:
    """Stands between driver and journal, and passes everything on.

    noticed: called when something happened that a point may show.
    """

    def __init__(self, boot: int, journal: Recorder) -> None:
        self.noticed: Callable[[], None] = lambda: None
        self._boot = boot
        self._journal = journal
        self._losses: list[tuple[float, int]] = []
        self._step = self._samples = 0
        self._rounds = 0
        self._last: Point | None = None
        self._turns: list[Note] = []
        self._time = Spending()

    def record(self, at: Seconds, event: Input, effects: list[Effect]) -> None:
        """Take one input and its effects."""
        self._journal.record(at, event, effects)
        kind = type(event)
        if kind in _HEARD and _TALK.issuperset(map(type, effects)):
            return
        self._time.pass_to(at, event, effects)
        self._rounds += sum(map(_mixes, effects))
        turns = [one for one in effects if isinstance(one, Note) and one.event in EVENTS]
        self._turns += turns
        if turns or kind not in _UNSEEN:
            self.noticed()
        match event:
            case inputs.TrainerReady(step=step, samples=samples):
                self._step, self._samples = step, samples
            case inputs.Trained(step=step, samples=samples, loss=loss):
                if step > self._step:  # else there is no loss either
                    self._losses.append((loss, step - self._step))
                self._step, self._samples = step, samples
            case _:
                pass

    def point(
        self, node: NodeView, peers: int, bytes_sent: int, bytes_received: int, time: float
    ) -> Point | None:
        """Return what is new since the last one; None: nothing."""
        point = Point(
            time=time,
            boot=self._boot,
            state=node.state,
            step=max(node.step, self._step),
            samples=max(node.samples, self._samples),
            train_loss=self._train_loss(),
            loss=node.loss,
            accuracy=node.accuracy,
            test_loss=node.test_loss,
            test_accuracy=node.test_accuracy,
            bytes_sent=bytes_sent,
            bytes_received=bytes_received,
            peers=peers,
            rounds=self._rounds,
            compute_s=round(self._time.compute_s, 3),
            exchange_s=round(self._time.exchange_s, 3),
            measured_step=node.measured_step,
            computers=node.together.computers,
            speedup=node.together.speedup,
        )
        last, self._last = self._last, point
        return None if last is not None and _same(last, point) else point

    def turns(self, time: float) -> list[Turn]:
        """Return where the own weights went since the last time this was asked."""
        notes, self._turns = self._turns, []
        return [turn_of(note, time, self._boot, self._step) for note in notes]

    def _train_loss(self) -> float | None:
        steps = sum(steps for _, steps in self._losses)
        mean = sum(loss * steps for loss, steps in self._losses) / steps if steps else math.nan
        self._losses.clear()
        return mean


class Spending:
    """On what the time since the start went: training, or weights that others have a part in.

    The trainer says how long it trained. Exchange is the time in which weights were on their way, measured
    or mixed while no step was wanted; what was measured in the middle of training counts too.
    """

    def __init__(self) -> None:
        self.compute_s: Seconds = 0.0
        self.exchange_s: Seconds = 0.0
        self._at: Seconds = 0.0
        self._training: set[str] = set()
        self._exchange: set[str] = set()

    def pass_to(self, at: Seconds, event: Input, wishes: list[Effect]) -> None:
        """Live until an input, and take it and what follows."""
        if self._exchange and not self._training:
            self.exchange_s += at - self._at
        self._at = at
        match event:
            case inputs.Trained(seconds=seconds) | inputs.Staged(seconds=seconds):
                self.compute_s += seconds
            case inputs.Evaluated(seconds=seconds) if self._training:
                self.exchange_s += seconds
            case inputs.TrainerLost():
                self._training.clear()
                self._exchange.clear()
            case _:
                pass
        answered = _name(event)
        self._training.discard(answered)
        self._exchange.discard(answered)
        for wish in wishes:
            if type(wish) in _TRAINING:
                self._training.add(_name(wish))
            elif type(wish) in _EXCHANGE:
                self._exchange.add(_name(wish))


def _name(one: Effect | Input) -> str:
    """Return what an effect and its answer have in common; `LearnFailed` calls `Train` so, too."""
    if isinstance(one, effects.Train | inputs.Trained):
        return "train"
    name: str = getattr(one, "tag", "") or getattr(one, "blob", "")
    return name


def _mixes(effect: Effect) -> bool:
    """Say whether the own weights become others'; going back to own ones is none of that."""
    own = ("fresh", "back")
    return (isinstance(effect, effects.Combine) and effect.out == OWN) or (
        isinstance(effect, effects.Adopt) and effect.tag not in own
    )


def _same(one: Point, other: Point) -> bool:
    """Say whether nothing happened in between but time."""
    still = ("state", "step", "loss", "test_loss", "peers", "rounds")
    return all(getattr(one, name) == getattr(other, name) for name in still)


SOON_S: Seconds = 1.0
"""What happens together is written down together."""

QUIET_S: Seconds = 60.0
"""Others get further while nothing happens here (guess)."""

PEERS_EVERY_S: Seconds = 10.0
"""So often it is looked who is there: with 15 others that takes as long as all the rest."""


class Shows(Protocol):
    """Shows this node, see `Overview.node`."""

    def __call__(self, *, with_peers: bool = True) -> NodeView: ...


class Line(Protocol):
    """The transport."""

    @property
    def connected(self) -> Collection[PeerId]: ...

    @property
    def traffic(self) -> TrafficBook: ...


class Chronicle:
    """Writes down what a meter notices.

    Args:
        node: shows this node.
        line: to all others.
        history: keeps it for good; None: nobody does.
    """

    def __init__(
        self,
        node: Shows,
        line: Line,
        meter: Meter,
        presence: Presence,
        rates: Rates,
        watching: Watching,
        history: History | None,
    ) -> None:
        self._node, self._line = node, line
        self._meter, self._presence, self._rates = meter, presence, rates
        self._watching, self._history = watching, history
        self._timer: asyncio.TimerHandle | None = None
        self._is_soon = False
        self._looked: Seconds = -PEERS_EVERY_S

    def start(self) -> None:
        """Write down how it begins, and go on until `close`."""
        self._meter.noticed = self._write_soon
        self._write()

    def close(self) -> None:
        """Write down how it ended."""
        if self._timer is not None:
            self._looked = -PEERS_EVERY_S
            self._write()
            self._timer.cancel()
        if self._history is not None:
            self._history.close()

    def _write_soon(self) -> None:
        if not self._is_soon and self._timer is not None:
            self._timer.cancel()
            self._wait(SOON_S)
            self._is_soon = True

    def _wait(self, seconds: Seconds) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._write)

    def _write(self) -> None:
        at, time = now(), wall_clock().timestamp()
        self._is_soon = False
        self._wait(QUIET_S)
        self._rates.look(at)
        view, total = self._node(with_peers=False), self._line.traffic.total
        point = self._meter.point(view, len(self._line.connected), total.up, total.down, time)
        news: list[Point | Turn] = [*self._meter.turns(time), *([point] if point else [])]
        for one in news:
            self._watching.add(one)
        if self._history is not None:
            for entry in [*news, *self._sightings(at, time)]:
                self._history.add(entry)

    def _sightings(self, at: Seconds, time: float) -> list[Sighting]:
        if at - self._looked < PEERS_EVERY_S:
            return []
        self._looked = at
        return self._presence.news(self._node().peers, time)


class Notes:
    """Logs what the node notes, and counts it.

    called: returns a peer's name for its first letters.
    replaced: connections that the other side ended because it had another one to this identity.
    """

    def __init__(self) -> None:
        self.called: Callable[[str], str] = str
        self.counts: Counter[str] = Counter()
        self.replaced = 0

    def take(self, note: Note) -> None:
        """Take a note."""
        self.counts[note.event] += 1
        reason = str(note.fields.get("reason"))
        self.replaced += reason.endswith(REPLACED) and reason != REPLACED  # the other side says it
        level = logger.debug if note.event in QUIET else logger.info
        level("%s", describe(note), extra={"event": note.event, "sentence": sentence(note, self.called)})
