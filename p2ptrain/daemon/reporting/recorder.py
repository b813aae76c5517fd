"""Records training progress: turns the node's inputs and effects into curve points, watch frames and logs."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path

import msgspec

from p2ptrain.control.api import Frame, Point, Sighting, Status, Turn
from p2ptrain.daemon.reporting.logs import QUIET, RingBuffer, describe, events, logger, sentence
from p2ptrain.display.formatting import evenly_spaced
from p2ptrain.home.history import LINEAGE_EVENTS, MetricsWriter, PresenceTracker, read, read_turns, turn_of
from p2ptrain.net.channel.link import REPLACED
from p2ptrain.net.channel.traffic import TransferRates
from p2ptrain.net.event_loop import loop_time, wait_for_event
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.protocol import effects, inputs, shared_effects
from p2ptrain.protocol.effects import Effect, Note
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.types import OWN, Seconds

_TRAINING = frozenset({effects.Train, effects.Stage})
_EXCHANGE = frozenset(
    {effects.Fetch, effects.Evaluate, effects.Combine, effects.Adopt, effects.Publish, effects.Reduce}
    | {
        effects.Pull,
        shared_effects.Encode,
        shared_effects.Aggregate,
        shared_effects.Screen,
        shared_effects.Apply,
    }
)

_ROUTINE_INPUTS = frozenset({inputs.Received, inputs.TimerFired, inputs.PeerDown})
_ROUTINE_EFFECTS = frozenset({effects.Send, effects.SetTimer, effects.Dial})
"""Most inputs lead only to these effects, which do not affect the curve."""

_UNSEEN = frozenset({inputs.Received, inputs.TimerFired, inputs.Saved, inputs.Pulled, inputs.Encoded})

SOON_S: Seconds = 1.0
"""Changes within this time are recorded together."""

QUIET_S: Seconds = 60.0
"""The recording interval while this node is idle, since peers still make progress (guess)."""

PEERS_EVERY_S: Seconds = 10.0
"""Checking presence with 15 peers costs as much as all the rest, so it runs less often."""

EVENTS_FIRST = 200
"""Events in the first frame: a little more than a screenful."""

PAST_MAX = 1000
"""Points and turns in the first frame: no screen is wider."""

KEPT = 1000
"""Entries buffered for slow readers: 17 minutes of points."""


class TrainingMeter:
    """Measures progress from the node's inputs and effects.

    It calls `on_change` when the next point may differ from the last.
    """

    def __init__(self, boot: int) -> None:
        self.on_change: Callable[[], None] = lambda: None
        self.boot = boot
        self._losses: list[tuple[float, int]] = []
        self._step = self._samples = 0
        self._rounds = 0
        self._last: Point | None = None
        self._turns: list[Note] = []
        self._time = TimeSplit()

    @property
    def exchanges(self) -> int:
        return self._rounds

    def record(self, at: Seconds, event: Input, effects: list[Effect]) -> None:
        kind = type(event)
        if kind in _ROUTINE_INPUTS and _ROUTINE_EFFECTS.issuperset(map(type, effects)):
            return
        self._time.advance(at, event, effects)
        self._rounds += sum(map(_mixes, effects))
        turns = [one for one in effects if isinstance(one, Note) and one.event in LINEAGE_EVENTS]
        self._turns += turns
        if turns or kind not in _UNSEEN:
            self.on_change()
        match event:
            case inputs.TrainerReady(step=step, samples=samples):
                self._step, self._samples = step, samples
            case inputs.Trained(step=step, samples=samples, loss=loss):
                if step > self._step:  # without steps there is no loss
                    self._losses.append((loss, step - self._step))
                self._step, self._samples = step, samples

    def point(
        self, node: NodeView, peers: int, bytes_sent: int, bytes_received: int, time: float
    ) -> Point | None:
        """Return a new point, or None if nothing has changed."""
        point = Point(
            time=time,
            boot=self.boot,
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
            metrics=msgspec.json.encode(node.metrics).decode() if node.metrics else "",
            measured_step=node.measured_step,
            computers=node.together.computers,
            speedup=node.together.speedup,
        )
        last, self._last = self._last, point
        return None if last is not None and _same(last, point) else point

    def turns(self, time: float) -> list[Turn]:
        """Return the lineage changes since the last call."""
        notes, self._turns = self._turns, []
        return [turn_of(note, time, self.boot, self._step) for note in notes]

    def _train_loss(self) -> float | None:
        steps = sum(steps for _, steps in self._losses)
        mean = sum(loss * steps for loss, steps in self._losses) / steps if steps else math.nan
        self._losses.clear()
        return mean


class TimeSplit:
    """Splits the time since the start into training and exchanging weights.

    The trainer reports its training time. Exchange time is spent transferring, evaluating or mixing weights
    while no step is requested. Evaluation during training counts as exchange too.
    """

    def __init__(self) -> None:
        self.compute_s: Seconds = 0.0
        self.exchange_s: Seconds = 0.0
        self._at: Seconds = 0.0
        self._training: set[str] = set()
        self._exchange: set[str] = set()

    def advance(self, at: Seconds, event: Input, requested: list[Effect]) -> None:
        """Account for the time up to an input, then track the effects it requested."""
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
        answered = _request_key(event)
        self._training.discard(answered)
        self._exchange.discard(answered)
        for effect in requested:
            if type(effect) in _TRAINING:
                self._training.add(_request_key(effect))
            elif type(effect) in _EXCHANGE:
                self._exchange.add(_request_key(effect))


def _request_key(one: Effect | Input) -> str:
    """Return the key that matches an effect to its reply. `LearnFailed` uses "train" for `Train` too."""
    if isinstance(one, effects.Train | inputs.Trained):
        return "train"
    name: str = getattr(one, "tag", "") or getattr(one, "blob", "")
    return name


def _mixes(effect: Effect) -> bool:
    """Return whether an effect brings peers' weights into the local ones. A rollback does not."""
    if isinstance(effect, shared_effects.Apply):
        return effect.fragment == 0  # a cycle of fragments counts once
    own = ("fresh", "back", "rate")
    return (isinstance(effect, effects.Combine) and effect.out == OWN) or (
        isinstance(effect, effects.Adopt) and effect.tag not in own
    )


def _same(one: Point, other: Point) -> bool:
    """Return whether the points differ only in time and counters."""
    fields = ("state", "step", "loss", "test_loss", "peers", "rounds")
    return all(getattr(one, name) == getattr(other, name) for name in fields)


class WatchFeed:
    """Produces the frames of `GET /v1/watch` for any number of readers.

    Nothing waits or queues for a reader. A slow reader gets fewer frames, each with everything since its
    previous one. `folder` holds the history, and `last` is the newest point.
    """

    def __init__(self, status: Callable[[], Status], folder: Path) -> None:
        self._status = status
        self._folder = folder
        self._points: RingBuffer[Point] = RingBuffer(KEPT)
        self._turns: RingBuffer[Turn] = RingBuffer(KEPT)
        self._closing = asyncio.Event()
        self.last: Point | None = None

    def add(self, one: Point | Turn) -> None:
        if isinstance(one, Point):
            self._points.add(one)
            self.last = one
        else:
            self._turns.add(one)

    def close(self) -> None:
        """End every watch after one more frame."""
        self._closing.set()

    async def frames(self, every_s: Seconds) -> AsyncGenerator[Frame]:
        """Yield the history and then updates, until the daemon stops."""
        old_points = await asyncio.to_thread(read, self._folder, or_empty=True)
        old_turns = await asyncio.to_thread(read_turns, self._folder, or_empty=True)
        event_count, new_events = events.since(events.count - EVENTS_FIRST)
        (point_count, points), (turn_count, turns) = self._points.since(0), self._turns.since(0)
        points, turns = _past(old_points, points), _past(old_turns, turns)
        while True:
            closing = self._closing.is_set()
            yield Frame(wall_clock().timestamp(), self._status(), new_events, points, turns)
            if closing:
                return
            await wait_for_event(self._closing, every_s)
            event_count, new_events = events.since(event_count)
            point_count, points = self._points.since(point_count)
            turn_count, turns = self._turns.since(turn_count)


def _past[T: (Point, Turn)](old: Sequence[T], new: Sequence[T]) -> tuple[T, ...]:
    """Append new entries to the stored ones, without duplicates, and thin them out for a first frame."""
    keys = {(one.boot, one.time) for one in new}
    return evenly_spaced([one for one in old if (one.boot, one.time) not in keys] + list(new), PAST_MAX)


class ProgressRecorder:
    """Sends the meter's measurements to the watch feed and to the history, if there is one."""

    def __init__(
        self,
        node: Callable[..., NodeView],
        transport: Transport,
        meter: TrainingMeter,
        rates: TransferRates,
        watch_feed: WatchFeed,
        history: MetricsWriter | None,
    ) -> None:
        self._node, self._transport = node, transport
        self._meter, self._presence, self._rates = meter, PresenceTracker(meter.boot), rates
        self._watch_feed, self._history = watch_feed, history
        self._timer: asyncio.TimerHandle | None = None
        self._is_soon = False
        self._peers_checked_at: Seconds = -PEERS_EVERY_S

    def start(self) -> None:
        self._meter.on_change = self._write_soon
        self._write()

    def close(self) -> None:
        """Record the final state and close the history."""
        if self._timer is not None:
            self._write(is_last=True)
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

    def _write(self, *, is_last: bool = False) -> None:
        at, time = loop_time(), wall_clock().timestamp()
        self._is_soon = False
        self._wait(QUIET_S)
        self._rates.sample(at)
        view, total = self._node(with_peers=False), self._transport.traffic.total
        point = self._meter.point(view, len(self._transport.connected), total.up, total.down, time)
        entries: list[Point | Turn] = [*self._meter.turns(time), *([point] if point else [])]
        for one in entries:
            self._watch_feed.add(one)
        if self._history is not None:
            for entry in [*entries, *self._sightings(at, time, is_last=is_last)]:
                self._history.add(entry)

    def _sightings(self, at: Seconds, time: float, *, is_last: bool) -> list[Sighting]:
        if at - self._peers_checked_at < PEERS_EVERY_S and not is_last:
            return []
        self._peers_checked_at = at
        return self._presence.changes(self._node().peers, time, is_last=is_last)


class NoteLog:
    """Logs and counts the node's notes.

    Attributes:
        name_of: maps an id prefix to a peer's name.
        replaced: the number of connections that a peer closed in favour of another to this identity.
    """

    def __init__(self) -> None:
        self.name_of: Callable[[str], str] = str
        self.counts: Counter[str] = Counter()
        self.replaced = 0

    def add(self, note: Note) -> None:
        self.counts[note.event] += 1
        reason = str(note.fields.get("reason"))
        self.replaced += reason.endswith(REPLACED) and reason != REPLACED  # only when the peer reports it
        level = logger.debug if note.event in QUIET else logger.info
        level("%s", describe(note), extra={"event": note.event, "sentence": sentence(note, self.name_of)})
