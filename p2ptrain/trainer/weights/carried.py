"""Which extras go with the weights in a slot or a blob. See `extras.py`."""

import math
from collections.abc import Sequence
from itertools import count

from p2ptrain.protocol.effects import Combine
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot, is_blob
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.blobs import BlobStorage
from p2ptrain.trainer.weights.extras import moved
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.vector import Vector


class CarriedExtras:
    """A mixture has the extras that have come here last, since those have seen the most training.

    One that is put together from partial blobs has none, so each member keeps its own.

    slots: the extras of each slot that has any. They are never changed in place.
    """

    def __init__(self, vector: Vector, blobs: BlobStorage) -> None:
        self._vector, self._blobs = vector, blobs
        self.slots: dict[Ref, Plain] = {}
        self._came: dict[Ref, int] = {}
        self._clock = count(1)

    def of(self, ref: Ref) -> Plain | None:
        """Return None if these weights carry none, so that the model keeps its own. Raises WeightsError."""
        if ref == OWN or not self._vector.extras.bytes_max:
            return self._vector.carried()
        if not is_blob(ref):
            return self.slots.get(ref)
        with self._blobs.open(BlobId(ref)) as content:
            data = packing.extras_of(content, self._vector.spec)
        return self._vector.extras.decode(data) if data else None

    def accept(self, blob: BlobId) -> None:
        """Check a blob's extras, in any thread. Raises WeightsError."""
        if self._vector.extras.bytes_max and self.of(blob) is not None:
            self._came.setdefault(blob, next(self._clock))

    def put(self, slot: Slot, extras: Plain) -> None:
        """Fill a slot with extras that count as older than any other."""
        if self._vector.extras.bytes_max:
            self.slots[slot], self._came[slot] = extras, 0

    def combine(self, effect: Combine) -> None:
        """Like `mix`, but a mean of whole weights is also one of their thawed layers. Raises WeightsError.

        Weights without such a layer have not trained it, and leave it as it is.
        """
        refs, thawed = [ref for _, ref in effect.terms], self._vector.extras.thawed
        is_mean = effect.rule == "weighted_sum" and math.isclose(sum(share for share, _ in effect.terms), 1)
        if not (thawed and is_mean and refs[1:]) or effect.ranges:
            return self.mix(effect.out, refs)
        terms = [(share, self.of(ref) or {}) for share, ref in effect.terms]
        self.mix(effect.out, refs)
        if (found := self.of(effect.out)) is None:
            return None
        found = found | {
            name: moved(found[name], ((share, one[name]) for share, one in terms if name in one))
            for name in thawed & found.keys()
        }
        if effect.out == OWN:
            return self._vector.extras.load(found)
        self.slots[effect.out] = found
        return None

    def mix(self, out: Ref, refs: Sequence[Ref]) -> None:
        """Give a slot, or the model, the extras for a combination of these weights."""
        if not self._vector.extras.bytes_max:
            return
        came = {ref: self._came.get(ref, 0) for ref in refs if ref in self._came or len(refs) == 1}
        source = OWN if OWN in refs else max(came, key=came.__getitem__, default=None)
        if source == out:
            return
        if source is None or (extras := self.of(source)) is None:
            self.forget(out)
        elif out == OWN:
            self._vector.extras.load(extras)
        else:
            self.slots[out] = extras
            self._came[out] = next(self._clock) if source == OWN else came[source]

    def forget(self, ref: Ref) -> None:
        self._came.pop(ref, None)
        self.slots.pop(ref, None)
