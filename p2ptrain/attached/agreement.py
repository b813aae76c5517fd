"""Makes the members' final weights equal, bit for bit, or says why they are not.

A strategy leaves them close at best, and a script may then load its best or averaged weights. So each member
states the hash of what it ends with, and takes the best stated result that does not harm its own loss.
"""

import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import torch
from msgspec import Struct
from msgspec.structs import replace
from safetensors.torch import save
from torch import Tensor

from p2ptrain.coordination.claims import claim_limit
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.system import durable
from p2ptrain.trainer.loop.first_weights import stall_detector
from p2ptrain.trainer.process.messages import FileRequest, Setup
from p2ptrain.trainer.process.statements import REFUSED_MAX, Partner, Statement
from p2ptrain.trainer.swarm_files import SwarmFileStore, parse
from p2ptrain.trainer.weights import extras, packing, plain
from p2ptrain.trainer.weights.plain import Plain
from p2ptrain.trainer.weights.vector import raw_bytes

TOLERANCE = 0.05
"""Another member's result may raise the local loss by this share, plus three standard errors."""

PULSE_S = 10

ALONE = "no other member took part; the result is this computer's alone"
COLLECT = "`p2ptrain collect` fetches the final model later"


class FinalModel(Protocol):
    @property
    def growth_bytes(self) -> int:
        """How many more bytes another member's tensors may have."""

    def tensors(self) -> list[Tensor]:
        """Return all that training changes; see `final_tensors`."""

    def load(self, file: Path, *, is_own: bool = False) -> None:
        """Load their raw bytes. Raises WeightsError if another member's do not fit."""

    def evaluate(self) -> tuple[float, float]:
        """Return the loss and its standard error."""


def final_tensors(flat: Tensor, changed: Plain) -> list[Tensor]:
    """Return the vector, and the bytes of the extras that have changed, if any have."""
    return (
        [flat, torch.frombuffer(bytearray(save(plain.copied(changed))), dtype=torch.uint8)]
        if changed
        else [flat]
    )


def read_final(file: Path, count: int) -> tuple[Tensor, Plain]:
    """Read what `final_tensors` gave for a vector of `count` values. Raises WeightsError."""
    values = torch.empty(count)
    with file.open("rb") as stream:
        stream.readinto(raw_bytes(values))
        rest = stream.read()
    return values, extras.read(rest) if rest else {}


class Agreement:
    """`own` is this member's statement. `send` reaches the daemon."""

    def __init__(self, model: FinalModel, setup: Setup, send: Callable[[Struct], None]) -> None:
        self._model, self._send, self.own = model, send, Statement()
        self.store, self._mark = (
            SwarmFileStore(Path(setup.file_folder)),
            Path(setup.checkpoint_folder, "agreed"),
        )
        self._limit, self._reasons = math.inf, dict[str, str]()
        self._downloads: dict[str, Callable[[], bool]] = {}
        self._files, self._pinned = set[str](), set(map(str, setup.task_config.values()))

    def state(self, **fields: object) -> None:
        if (own := replace(self.own, **fields)) != self.own:
            self.own = own
            self._send(own)

    @property
    def is_unchanged(self) -> bool:
        return packing.reference(self._model.tensors()) == self.own.result

    def offer(self, parts: Iterable[memoryview]) -> str:
        """Store a file for the partners until `clean_up`, and return its reference. Raises OSError."""
        self._files.add(reference := self.store.put(parts))
        return reference

    def borrow(self, reference: str) -> Path:
        """Return where a partner's file arrives, and stays until `clean_up`."""
        self._files.add(reference)
        return self.store.path(reference)

    def propose(self) -> None:
        """Offer the local weights, unless they are on offer already. Raises OSError."""
        if self.is_unchanged:
            return
        loss, error = self._model.evaluate()
        is_finite = math.isfinite(loss + error)
        self._limit = claim_limit(loss, TOLERANCE, error) if is_finite else math.inf
        result = self.offer(map(raw_bytes, self._model.tensors()))
        was_agreed = self._mark.exists() and self._mark.read_text("ascii", "replace") == result
        self.state(result=result, loss=max(-1e9, min(loss, 1e9)) if is_finite else 1e9, was_agreed=was_agreed)

    def advance(self, partners: tuple[Partner, ...]) -> str | None:
        """Return None while that may change, "" if the result is agreed, and otherwise why it is not."""
        present = [one for one in partners if one.is_connected and not one.is_mute]
        offers = [one.statement for one in present if one.statement.result not in ("", *self._reasons)]
        if self.own.result:
            offers.append(self.own)
        best = min(offers, key=_rank, default=self.own)
        if best.result != self.own.result and len(self._reasons) < REFUSED_MAX:
            self._consider(best)
            return None
        if not all(map(self._is_settled, present)):
            return None
        results = [one for one in partners if one.statement.result]
        same = [one for one in results if one.statement.result == self.own.result]
        if same and 2 * len(same) >= len(results):  # a majority, with this member
            with suppress(OSError):
                durable.write(self._mark, self.own.result.encode())
            return ""
        return "; ".join([self._explain(one) for one in partners if one not in same][:3]) or ALONE

    def clean_up(self) -> None:
        """The checkpoint has the result too."""
        for reference in self._files - self._pinned:
            with suppress(OSError):
                self.store.path(reference).unlink()

    def _is_settled(self, partner: Partner) -> bool:
        theirs = partner.statement
        has_decided = theirs.result in (self.own.result, *self._reasons) or self.own.result in theirs.refused
        return partner.is_stalled or (has_decided and partner.received == self.own)

    def _consider(self, offer: Statement) -> None:
        reference, (blob, size) = offer.result, parse(offer.result)
        if reference not in self._downloads:
            if not 0 <= size - self._model.tensors()[0].nbytes <= self._model.growth_bytes:
                return self._refuse(reference, "has trained other layers")
            self._downloads[reference] = stall_detector(self.store)
            self.borrow(reference)
            self._send(FileRequest(blob, size, "the final weights"))
        if not self.store.path(reference).exists():
            has_stalled = self._downloads[reference]()
            self.state(pulse=int(time.monotonic() / PULSE_S))
            return self._refuse(reference, "does not send its result") if has_stalled else None
        try:
            self._load_checked(reference)
        except WeightsError as error:
            if self.own.result:
                self._model.load(self.store.path(self.own.result), is_own=True)
            return self._refuse(reference, error.message)
        return self.state(result=reference, loss=offer.loss, was_agreed=offer.was_agreed)

    def _load_checked(self, reference: str) -> None:
        try:
            self._model.load(self.store.path(reference))
        except WeightsError as error:
            raise WeightsError(f"has a result that cannot be used: {error.message}") from None
        if not torch.isfinite((tensors := self._model.tensors())[0]).all():
            raise WeightsError("has weights that are not finite")
        if packing.reference(tensors) != reference:
            raise WeightsError("has weights of a higher precision, or other frozen ones")
        if not (loss := self._model.evaluate()[0]) <= self._limit:
            raise WeightsError(
                f"has a result with a loss of {loss:.4g} here, above the limit of {self._limit:.4g}"
            )

    def _refuse(self, reference: str, reason: str) -> None:
        self._reasons[reference] = reason
        self.state(refused=tuple(self._reasons))

    def _explain(self, partner: Partner) -> str:
        theirs = partner.statement
        if partner.is_mute:
            return f"{partner.name} runs a task, and cannot compare results"
        if theirs.result in self._reasons:
            return f"{partner.name} {self._reasons[theirs.result]}"
        if self.own.result in theirs.refused:
            return f"{partner.name} has refused this result, and keeps its own"
        how = "has stalled" if partner.is_connected else "left"
        return f"{partner.name} {how} " + (
            "with other weights" if theirs.result else f"after step {theirs.step:,}"
        )


def _rank(statement: Statement) -> tuple[bool, float, str]:
    return not statement.was_agreed, statement.loss, statement.result
