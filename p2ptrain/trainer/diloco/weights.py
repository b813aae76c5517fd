"""Executes the effects on shared weights, which stay in the computer's memory and never on a GPU."""

import hashlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple, assert_never

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from p2ptrain.protocol import shared_effects
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Checked, Combined, Encoded, LearnFailed, Shared
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.shared_effects import LocalChange
from p2ptrain.protocol.types import OWN, BlobId
from p2ptrain.trainer.diloco import means, rule, snapshot
from p2ptrain.trainer.diloco.fragments import Fragments, LocalWeights
from p2ptrain.trainer.diloco.pieces import FolderPieces, PieceStore, sweep
from p2ptrain.trainer.diloco.rule import Values

Reply = Shared | Encoded | Checked | Combined | LearnFailed | None
Job = Callable[[], Reply]

PREFIX = "shared/"
"""Of these arrays' names in a checkpoint."""

STATELESS = (shared_effects.Aggregate, shared_effects.Screen)
"""These change no weights, so their jobs run in any order."""

IMMEDIATE = (*STATELESS, shared_effects.Apply, shared_effects.WriteSnapshot, shared_effects.Discard)
"""These do not read the local weights, so another thread may begin them in the middle of a step."""


UNDO = 6
"""`Apply` can be undone this many times. A member that has applied a record which the others dropped, because
its leader died, would otherwise need a whole snapshot."""

Bits = npt.NDArray[np.uint16]


class Before(NamedTuple):
    """A fragment and the label before an `Apply`. No array is ever changed in place."""

    fragment: int
    shared: Values
    velocity: Bits
    digest: bytes
    label: bytes


class SharedWeights:
    """One member's shared weights and outer momentum: 6 bytes per value, and 2 more to undo.

    Training waits only while a fragment is copied or added to. `begin` returns the rest as a job for another
    thread, and `settle` brings the results into the local weights.

    Args:
        saved: what `state` returned, if a checkpoint has it.
    """

    def __init__(
        self, local: LocalWeights, pieces: PieceStore, saved: Mapping[str, Any] | None = None
    ) -> None:
        self._local = local
        self._pieces = pieces
        self._lock = Lock()
        self._queue: deque[Callable[[], None]] = deque()
        self._moves: deque[tuple[int, Values, bool]] = deque()
        self._label = b""
        self._usual_rms = 0.0
        self._applying: list[int] = []
        self._shared: list[Values] = []
        self._velocity: list[Bits] = []
        self._hold([], [])
        if saved:
            count = (len(saved) - 1) // 2
            self._label = saved[f"{PREFIX}label"][1:].tobytes()
            shared = [saved[f"{PREFIX}{at}/weights"] for at in range(count)]
            self._hold(shared, [saved[f"{PREFIX}{at}/velocity"].view("<u2") for at in range(count)])

    @classmethod
    def beside(cls, blobs: Path, local: LocalWeights, saved: Mapping[str, Any]) -> SharedWeights:
        """Build shared weights whose pieces are files in a daemon's folder of blobs."""
        return cls(local, FolderPieces(blobs), saved)

    def begin(self, effect: shared_effects.SharedEffect) -> Job:
        """Do what needs the local weights, and return the rest. Jobs take effect in this order."""
        tag = getattr(effect, "tag", "discard")
        work = _or_failed(tag, partial(self._begin, effect))
        if not callable(work):
            return lambda: work
        if isinstance(effect, STATELESS):
            return partial(_or_failed, tag, work)
        replies: list[Reply] = []
        self._queue.append(lambda: replies.append(_or_failed(tag, work)))

        def job() -> Reply:
            with self._lock:
                while not replies:
                    self._queue.popleft()()
            return replies[0]

        return job

    def settle(self, *, waits: bool = False) -> None:
        """Move the local weights as finished jobs demand; with `waits`, finish all jobs first."""
        if waits:
            with self.settled():
                return
        while self._moves:
            fragment, values, adds = self._moves.popleft()
            self._local.write(self._fragments, fragment, values, adds=adds)

    @contextmanager
    def settled(self) -> Iterator[None]:
        """Finish all jobs, and keep new ones from running, so that local and shared weights match."""
        with self._lock:
            while self._queue:
                self._queue.popleft()()
            self.settle()
            yield

    def read_piece(self, blob: BlobId) -> bytes:
        return self._pieces.read(blob)

    def state(self) -> dict[str, Any]:
        """Return arrays for a checkpoint, which later steps do not change. Call it while `settled`."""
        arrays: dict[str, Any] = {}
        before = {one.fragment: one for one in reversed(self._undo)}
        for at in range(len(self._shared)):
            one = before.get(at) or self._now(at)
            arrays[f"{PREFIX}{at}/weights"] = one.shared
            arrays[f"{PREFIX}{at}/velocity"] = one.velocity.view(np.int16)
        label = b"\0" + (self._undo[0].label if self._undo else self._label)  # a tensor must not be empty
        return arrays | {f"{PREFIX}label": np.frombuffer(bytearray(label), np.uint8)} if arrays else {}

    def _now(self, fragment: int) -> Before:
        return Before(
            fragment, self._shared[fragment], self._velocity[fragment], self._digests[fragment], self._label
        )

    def _begin(self, effect: shared_effects.SharedEffect) -> Reply | Job:
        if isinstance(effect, shared_effects.Discard):
            return partial(self._discard, effect)
        if isinstance(effect, shared_effects.OpenShared):
            with self.settled():
                return self._open(effect)
        if not self._shared:
            raise WeightsError("there are no shared weights")
        match effect:
            case shared_effects.Encode():
                self.settle(waits=effect.fragment in self._applying)
                local = self._local.read(self._fragments, effect.fragment)
                return partial(self._encode, effect, local, self._local.samples)
            case shared_effects.Aggregate():
                return partial(self._aggregate, effect)
            case shared_effects.Screen():
                return partial(self._screen, effect)
            case shared_effects.Apply():
                self._applying.append(effect.fragment)
                return partial(self._apply_in_turn, effect)
            case shared_effects.WriteSnapshot():
                return partial(self._write_snapshot, effect)
            case shared_effects.ReadShared():
                with self.settled():
                    return self._read(effect)
            case _:
                assert_never(effect)

    # -- a round -------------------------------------------------------------------------------------

    def _encode(self, effect: shared_effects.Encode, change: Values, samples: int) -> Reply:
        self._sent.pop(effect.fragment, None)
        change -= self._shared[effect.fragment]
        if not rule.norm(change) <= rule.MAGNITUDE_MAX:
            raise WeightsError("the weights are not finite")
        pieces = []
        for span in effect.spans:
            values = change[self._fragments.slice(effect.fragment, span)]
            data = rule.encode(values)
            values[:] = rule.decode(data, len(values))
            pieces.append(self._put_update(effect.fragment, span, data))
        self._sent[effect.fragment] = change
        return Encoded(effect.tag, tuple(pieces), samples=samples)

    def _aggregate(self, effect: shared_effects.Aggregate) -> Reply:
        mean = means.mean_for(effect, self._pieces.read, self._count(effect.fragment, effect.span))
        if effect.claimed is not None:
            return Checked(effect.tag, means.encodes(self._pieces.read(effect.claimed), mean.values))
        if mean.values is None:
            return Encoded(effect.tag, (), mean.used, mean.invalid)
        piece = self._put_mean(mean.values)
        sent = means.valid(self._pieces.read(piece.blob), len(mean.values))
        if sent is not None:
            self._owed[effect.fragment] = piece.blob, rule.owed(mean.values, sent, len(mean.used))
        return Encoded(effect.tag, (piece,), mean.used, mean.invalid, agreements=mean.agreements)

    def _screen(self, effect: shared_effects.Screen) -> Reply:
        mean = means.valid(self._pieces.read(effect.mean), self._count(effect.fragment, effect.span))
        sent = self._sent.get(effect.fragment) if effect.cosine is not None else None
        own = None if sent is None else sent[self._fragments.slice(effect.fragment, effect.span)]
        if mean is None or not means.is_bounded(mean, own, self._usual_rms):
            return Checked(effect.tag, False)
        return Checked(effect.tag, means.points_along(mean, own, effect.cosine or 0.0), is_harmless=True)

    def _apply_in_turn(self, effect: shared_effects.Apply) -> Reply:
        try:
            return self._apply(effect)
        finally:
            self._applying.remove(effect.fragment)

    def _apply(self, effect: shared_effects.Apply) -> Reply:
        at = effect.fragment
        slices = [
            (self._fragments.slice(at, span), rule.decode(self._pieces.read(blob), self._count(at, span)))
            for span, blob in effect.means
        ]
        update = self._sent.pop(at, None)
        (own_mean, owed) = self._owed.pop(at, (None, None))
        self._undo.append(self._now(at))
        if slices:
            means = np.zeros_like(self._shared[at])
            for where, mean in slices:
                means[where] = mean
            # A slice without a mean moves by its momentum, or it would fall behind the rest (measured).
            after, steps = self._fragment(at).stepped(means, effect.rate, effect.momentum)
            self._replace(at, after)
            rms = max(rule.norm(mean) / max(1, len(mean)) ** 0.5 for _, mean in slices)
            self._usual_rms = max(rms, 0.95 * self._usual_rms)
            if update is not None and effect.change is LocalChange.SENT:
                # A slice without a mean keeps its update for the next round.
                for (where, _), (_, blob) in zip(slices, effect.means, strict=True):
                    steps[where] -= update[where]
                    if blob == own_mean and owed is not None and len(owed) == len(steps[where]):
                        steps[where] += owed
            elif update is not None and effect.change is LocalChange.KEPT:
                steps -= rule.overtaken(update, means)
            is_kept = effect.change is not LocalChange.DROP
            if effect.change is not LocalChange.TAKEN:
                self._moves.append((at, steps if is_kept else self._shared[at], is_kept))
        self._label = effect.label
        if effect.is_last:
            self._undo.clear()
        if effect.is_keyframe:
            self._round()
        return self._described(effect.tag)

    def _fragment(self, at: int) -> snapshot.Fragment:
        return snapshot.Fragment(self._shared[at], self._velocity[at])

    def _replace(self, at: int, fragment: snapshot.Fragment) -> None:
        self._shared[at] = fragment.weights
        self._velocity[at] = fragment.velocity
        self._digests[at] = hashlib.sha256(fragment.weights.data).digest()

    def _round(self) -> None:
        """Round the shared weights as a snapshot does.

        What rounding drops stays in `local - shared`, and goes out with the next update.
        """
        self._undo.clear()
        for at in range(len(self._shared)):
            self._replace(at, snapshot.rounded(self._fragment(at)))

    def _put_update(self, fragment: int, span: shared_effects.Span, data: bytes) -> Piece:
        """Store an encoded update. A simulated liar overrides this and the next."""
        return self._pieces.put([data])

    def _put_mean(self, mean: Values) -> Piece:
        return self._pieces.put([rule.encode(mean)])

    def _discard(self, effect: shared_effects.Discard) -> None:
        for blob in effect.blobs:
            self._pieces.drop(blob)

    def _count(self, fragment: int, span: shared_effects.Span) -> int:
        where = self._fragments.slice(fragment, span)
        return int(where.stop - where.start)

    # -- all fragments at once -----------------------------------------------------------------------

    def _open(self, effect: shared_effects.OpenShared) -> Reply:
        fragments = Fragments(self._local.values, effect.fragments)
        if effect.snapshot is not None:
            self._hold_instead(
                partial(self._read_snapshot, effect.snapshot, effect.snapshot_parts, fragments)
            )
            self._label = effect.label
            self._moves.extend((at, values, False) for at, values in enumerate(self._shared))
            self.settle()
        elif effect.is_fresh or len(self._shared) != effect.fragments:
            self._hold_instead(partial(self._read_local, fragments))
            self._label = effect.label
            if effect.is_keyframe:
                self._round()
        while effect.rewinds and self._undo:
            at, self._shared[at], self._velocity[at], self._digests[at], self._label = self._undo.pop()
        return replace(self._described(effect.tag), found=sweep(self._pieces) if effect.sweeps else ())

    def _read(self, effect: shared_effects.ReadShared) -> Reply:
        blob = effect.snapshot
        fragments = self._fragments
        shared: Iterable[Values] = self._shared
        if blob is not None:
            shared = (one.weights for one in self._read_snapshot(blob, effect.snapshot_parts, fragments))
        if effect.out == OWN:
            self._moves.extend([(at, values, False) for at, values in enumerate(shared)])
            self._sent.clear()
            self.settle()
        else:
            self._local.fill(effect.out, fragments, shared)
        return Combined(effect.tag)

    def _write_snapshot(self, effect: shared_effects.WriteSnapshot) -> Reply:
        """Write one part of a snapshot, or all of it in one piece.

        A snapshot in one piece has all weights as float32, then their velocity unless all of it is 0.
        """
        if effect.fragment is not None:
            part = snapshot.write(self._fragment(effect.fragment))
            return Encoded(effect.tag, (self._pieces.put(part),))
        parts = [values.data.cast("B") for values in self._shared]
        if any(values.any() for values in self._velocity):
            parts += [bits.data.cast("B") for bits in self._velocity]
        return Encoded(effect.tag, (self._pieces.put(parts),))

    def _read_snapshot(
        self, blob: BlobId, parts: tuple[BlobId, ...], fragments: Fragments
    ) -> Iterator[snapshot.Fragment]:
        return self._read_parts(parts, fragments) if parts else self._read_whole(blob, fragments)

    def _read_whole(self, blob: BlobId, fragments: Fragments) -> Iterator[snapshot.Fragment]:
        data = self._pieces.read(blob)
        count = fragments.values
        if len(data) not in (4 * count, 6 * count):
            raise WeightsError(f"{len(data)} bytes are not a snapshot of this model")
        ends = np.cumsum([fragments.size(at) for at in range(fragments.count - 1)], dtype=int)
        shared = np.frombuffer(data, "<f4", count)
        bits = (
            np.frombuffer(data, "<u2", offset=4 * count) if len(data) > 4 * count else np.zeros(count, "<u2")
        )
        _finite([shared, rule.from_bfloat16(bits)])
        for weights, velocity in zip(np.split(shared, ends), np.split(bits, ends), strict=True):
            yield snapshot.Fragment(weights.copy(), velocity.copy())

    def _read_parts(self, parts: tuple[BlobId, ...], fragments: Fragments) -> Iterator[snapshot.Fragment]:
        for at, blob in enumerate(parts):
            found = snapshot.read(self._pieces.read(blob))
            if len(parts) != fragments.count or len(found.weights) != fragments.size(at):
                raise WeightsError("that is not a snapshot of this model")
            yield found

    def _read_local(self, fragments: Fragments) -> Iterator[snapshot.Fragment]:
        for at in range(fragments.count):
            (values,) = _finite([self._local.read(fragments, at)])
            yield snapshot.Fragment(values, np.zeros(len(values), "<u2"))

    def _hold_instead(self, read: Callable[[], Iterator[snapshot.Fragment]]) -> None:
        """There is no room for two sets of weights, so the new one is read twice: first only to check it."""
        if self._shared:
            deque(read(), maxlen=0)
        # Other threads may go on to queue jobs and to aggregate, for which the fragments must stay.
        self._shared = [values[:0].copy() for values in self._shared]
        self._velocity = []
        self._undo.clear()
        found: list[snapshot.Fragment] = []
        try:
            found = list(read())
        finally:
            self._hold([one.weights for one in found], [one.velocity for one in found])

    def _hold(self, shared: list[Values], velocity: list[Bits]) -> None:
        self._shared = shared
        self._velocity = velocity
        self._fragments = Fragments(self._local.values, max(1, len(shared)))
        self._digests = [hashlib.sha256(values.data).digest() for values in shared]
        self._sent: dict[int, Values] = {}
        self._owed: dict[int, tuple[BlobId, Values]] = {}
        self._usual_rms = 0.0
        self._undo: deque[Before] = deque(maxlen=min(UNDO, len(shared)))

    def _described(self, tag: str) -> Shared:
        return Shared(tag, self._label, hashlib.sha256(b"".join(self._digests)).digest(), bits=rule.BITS)


def _finite(parts: list[Values]) -> list[Values]:
    if not all(rule.norm(values) <= rule.MAGNITUDE_MAX for values in parts):
        raise WeightsError("the weights are not finite")
    return parts


def _or_failed(tag: str, act: Callable[[], Any]) -> Any:
    try:
        return act()
    except WeightsError as error:
        return LearnFailed(tag, error.message)
