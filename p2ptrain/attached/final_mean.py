"""Averages what a script has trained apart from its partners, before they agree on a result.

The rounds of `diloco` carry no buffers, such as the statistics of batch norm, and no thawed layers. Nor do
partial updates carry those layers. The agreement alone would keep one member's, and lose the others'.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from p2ptrain.attached.agreement import TOLERANCE, Agreement, final_tensors, read_final
from p2ptrain.coordination.claims import claim_limit
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.loop.first_weights import stall_detector
from p2ptrain.trainer.process.messages import FileRequest
from p2ptrain.trainer.process.statements import Partner
from p2ptrain.trainer.swarm_files import parse
from p2ptrain.trainer.weights import extras
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.vector import Vector, raw_bytes

PARTNERS_MAX = 8
"""Each member downloads so many files at most. A mean of more would hardly differ (guess)."""

STATISTICS = "#statistics"
"""The buffers' name among the layers."""


class FinalMean:
    """`evaluate` returns the model's loss and its standard error, and `send` reaches the daemon."""

    def __init__(
        self,
        vector: Vector,
        agreement: Agreement,
        evaluate: Callable[[], tuple[float, float]],
        send: Callable[[Struct], None],
        *,
        with_statistics: bool,
    ) -> None:
        self._vector, self._agreement, self._evaluate, self._send = vector, agreement, evaluate, send
        self._first = vector.spec.trainable if with_statistics else vector.spec.count
        self._downloads: dict[str, Callable[[], bool]] = {}

    def advance(self, partners: tuple[Partner, ...]) -> bool:
        """Return whether the model is ready to be proposed. Raises OSError."""
        agreement = self._agreement
        if agreement.own.result:
            return True
        if not agreement.own.apart:
            own = self._own()
            if not any(one.numel() for one in own.values()):
                return True
            tensors = final_tensors(own.pop(STATISTICS), own)
            agreement.state(apart=agreement.offer(map(raw_bytes, tensors)))
        present = [one.statement for one in partners if one.is_connected and not one.is_stalled]
        if any(one.has_script and not (one.apart or one.result) for one in present):
            return False
        size = parse(agreement.own.apart)[1]  # a file of another size has other layers
        offered = sorted(one.apart for one in present if one.apart and parse(one.apart)[1] == size)
        files = [self._download(one) for one in offered[:PARTNERS_MAX]]
        if None in files:
            return False
        self._average([one for one in files if one and one.exists()])
        return True

    def _own(self) -> Plain:
        vector = self._vector
        vector.settle()
        layers = {name: vector.frozen[name].detach() for name in sorted(vector.extras.thawed)}
        return layers | {STATISTICS: vector.flat[self._first :]}

    def _download(self, reference: str) -> Path | None:
        """Return None while the file may yet come."""
        file = self._agreement.borrow(reference)
        if not file.exists() and reference not in self._downloads:
            self._downloads[reference] = stall_detector(self._agreement.store)
            self._send(FileRequest(*parse(reference), "a partner's statistics and layers"))
        return file if file.exists() or self._downloads[reference]() else None

    def _average(self, files: list[Path]) -> None:
        """Keep the mean, unless it harms this member's loss as a refused result would."""
        own, theirs = self._own(), list[Plain]()
        for file in files:
            with suppress(WeightsError):
                statistics, layers = read_final(file, len(own[STATISTICS]))
                found = layers | {STATISTICS: statistics}
                if _shapes(found) == _shapes(own) and all(map(extras.is_finite, found.values())):
                    theirs.append(found)
        if not theirs:
            return
        loss, error = self._evaluate()
        own = {name: one.clone() for name, one in self._own().items()}
        share = 1 / (1 + len(theirs))
        self._load({name: extras.moved(own[name], ((share, one[name]) for one in theirs)) for name in own})
        if not self._evaluate()[0] <= claim_limit(loss, TOLERANCE, error):
            self._load(own)

    def _load(self, apart: Plain) -> None:
        vector = self._vector
        vector.settle()
        vector.flat[self._first :] = apart[STATISTICS]
        layers = {name: one for name, one in apart.items() if name != STATISTICS}
        vector.load(vector.flat, vector.extras.changed() | layers)


def _shapes(tensors: Plain) -> dict[str, object]:
    return {name: (one.shape, one.dtype) for name, one in tensors.items()}
