"""Evaluates a member's local, shared and best weights on the same examples, which also tests its GPU."""

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from p2ptrain.protocol.effects import Evaluate, Split
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.strategies.diloco.state.member import Member
from p2ptrain.strategies.diloco.state.rises import Measured, has_risen

TRAINING_EXAMPLES = 64


class Loss(NamedTuple):
    """The loss of some weights on each split. `training` is NaN if it could not be measured."""

    validation: float
    training: float

    def overfits(self, earlier: Loss) -> bool:
        """Return whether these weights are worse only on the validation data, which is no damage."""
        return earlier.validation < self.validation < math.inf and self.training < earlier.training


class Losses(NamedTuple):
    """The losses of a member's three sets of weights. Without best ones, the shared ones stand in."""

    own: Loss
    shared: Loss
    best: Loss


def measure(member: Member, best: Offer | None, then: Callable[[Losses | None], None]) -> None:
    """Pass the losses to `then`, or None if some of the weights could not be read."""
    refs = (OWN, SNAPSHOT, best.blob if best else SNAPSHOT)

    def evaluate(effect: Evaluate, on_reply: Callable[[Evaluated | None], None]) -> None:
        member.borrow_slot()
        member.out.ask(ReadShared("", SNAPSHOT), Combined, lambda _: None)
        member.out.ask(effect, Evaluated, on_reply)

    def on_validation(reply: Evaluated | None) -> None:
        if reply is None:
            return then(None)
        return evaluate(Evaluate("", refs, Split.TRAINING, TRAINING_EXAMPLES), partial(on_training, reply))

    def on_training(validation: Evaluated, reply: Evaluated | None) -> None:
        training = reply.losses if reply else (math.nan,) * len(refs)
        then(Losses(*map(Loss, validation.losses, training, strict=True)))

    evaluate(Evaluate("", refs), on_validation)


def is_repeated(manifest: Manifest, loss: float, best: Offer | None) -> bool:
    """Return whether the GPU has found the best weights' loss again. Without any, a finite one will do."""
    if best is None:
        return math.isfinite(loss)
    return not has_risen(manifest, Measured(loss, 0), Measured(best.loss, 0))
