"""Carries out `Summarise` and `Solve` for a task that has summaries; see `Task.head`."""

from collections.abc import Generator
from contextlib import ExitStack

import torch
from torch import Tensor, nn

from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import BlobId
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.head import HasClasses, Head
from p2ptrain.trainer.training.trainer import Trainer
from p2ptrain.trainer.weights.blobs import BlobMissingError, BlobStorage
from p2ptrain.trainer.weights.store import WeightStore
from p2ptrain.trainer.weights.vector import Vector


class HeadSolver:
    """An engine's part for these effects. Borrow the trainer's randomness first.

    Both work on a second copy of the model, so that training and evaluations can go on in between.
    """

    _DOING = "summarising your {}"

    def __init__(
        self, head: Head, trainer: Trainer, weights: WeightStore, summaries: BlobStorage, examples: str
    ) -> None:
        self._head = head
        self._trainer = trainer
        self._weights = weights
        self._summaries = summaries
        self._doing = self._DOING.format(examples)
        self._fixed: list[Tensor] = []
        self._request: effects.Summarise | None = None
        self._pass: Generator[float, None, tuple[bytes, int] | None] | None = None
        self._showing = ExitStack()
        self.is_summarising = False

    def _copy(self, weights: BlobId | None) -> tuple[nn.Module, Vector]:
        """Build the model with these weights, or with those that it begins with."""
        net = self._trainer.new_model().to(self._trainer.vector.flat.device)
        vector = Vector(net, gradients=False)
        if weights is not None:
            vector.load(self._weights.read(weights))
        return net, vector

    # -- summarising -----------------------------------------------------------------------------------

    def begin(self, effect: effects.Summarise) -> None:
        """Begin a pass, or go on with the one that `halt` has interrupted."""
        if effect != self._request:
            self._pass = self._head.summarise(self._copy(effect.weights)[0])
            self._request = effect
        self._showing.close()
        self._activity = self._showing.enter_context(doing(self._doing, 1))
        self.is_summarising = True

    def advance(self) -> inputs.Summarised | inputs.LearnFailed | None:
        """Read one more batch. Return the reply once there is one."""
        assert self._pass is not None
        assert self._request is not None
        tag = self._request.tag
        try:
            try:
                self._activity.done = next(self._pass)
                return None
            except StopIteration as end:
                content, examples = end.value or (b"", 0)
                piece = Piece(*self._summaries.put([content])) if examples else None
                reply: inputs.Summarised | inputs.LearnFailed = inputs.Summarised(tag, piece, examples)
        except P2PTrainError as error:
            reply = inputs.LearnFailed(tag, error.message)
        self.halt()
        self._request = self._pass = None
        return reply

    def halt(self) -> inputs.LearnFailed:
        assert self._request is not None
        self._showing.close()
        self.is_summarising = False
        return inputs.LearnFailed(self._request.tag, inputs.HALTED)

    # -- solving ---------------------------------------------------------------------------------------

    def solve(self, effect: effects.Solve) -> inputs.Solved:
        net, vector = self._copy(effect.weights)
        refused = self._head.solve(net, effect.summaries, self._read)
        self._weights.refs.put(effect.out, vector.flat.to(self._weights.home))
        if effect.weights is None:
            self._fix([one.detach().clone() for one in self._head.parameters(net)])
        used = (self._read(blob) for blob in effect.summaries if blob not in refused)
        absent = self._head.absent(net, used) if isinstance(self._head, HasClasses) else ()
        return inputs.Solved(effect.tag, tuple(refused.items()), absent)

    def alone(self, summary: BlobId) -> nn.Module:
        """Return the pretrained model with a head that is solved from one summary."""
        net, _ = self._copy(None)
        self._head.solve(net, [summary], self._read)
        return net

    def _read(self, blob: BlobId) -> bytes:
        """A missing summary fails the whole head, since its author is not to blame."""
        try:
            with self._summaries.open(blob) as content:
                return bytes(content)
        except BlobMissingError:
            raise ConfigError(f"the summary {blob[:12]} is missing") from None

    def _fix(self, values: list[Tensor]) -> None:
        """Give the local weights this head. A member's steps would tilt it towards that member's classes."""
        if not self._fixed:
            for parameter in self._head.parameters(self._trainer.net):
                parameter.register_hook(torch.zeros_like)  # type: ignore[no-untyped-call]
        self._fixed = values
        self.restore()

    @torch.no_grad()
    def restore(self) -> None:
        """Put the head back before further steps. A partner's weights may have brought an older one."""
        for parameter, values in zip(self._head.parameters(self._trainer.net), self._fixed, strict=False):
            parameter.copy_(values)


class AdapterSolver(HeadSolver):
    """The same for a summary that holds the trainer's own weights.

    Build it before a checkpoint is loaded.
    """

    _DOING = "summarising what it has learnt"

    def __init__(
        self, head: Head, trainer: Trainer, weights: WeightStore, summaries: BlobStorage, examples: str
    ) -> None:
        super().__init__(head, trainer, weights, summaries, examples)
        self._first = trainer.vector.flat.to("cpu", copy=True)

    def _copy(self, weights: BlobId | None) -> tuple[nn.Module, Vector]:
        return self._trainer.net, self._trainer.vector

    def solve(self, effect: effects.Solve) -> inputs.Solved:
        vector = self._trainer.vector
        own = vector.flat.clone()
        try:
            vector.load(self._first)
            refused = self._head.solve(self._trainer.net, effect.summaries, self._read)
            self._weights.refs.put(effect.out, vector.flat.to(self._weights.home, copy=True))
        finally:
            vector.load(own)
        return inputs.Solved(effect.tag, tuple(refused.items()))
