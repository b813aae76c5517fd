"""A user's training loop with its engine, without a daemon."""

from typing import Any

import torch
from torch import nn

from lab.trainer.helpers import InspectedEngine
from p2ptrain.trainer.loop.user_loop import UserLoop, UserLoopTrainer, parts_of_loop
from p2ptrain.trainer.loop.vector import ScriptVector
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs


def net_of(seed: int = 0, width: int = 8) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(4, width), nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 3))


class LoopRig:
    """A model, its optimiser, and an engine for both."""

    def __init__(self, kind: Any = None, checkpoints: Any = None, **loop: Any) -> None:
        self.net = loop.pop("net", None) or net_of()
        self.optimizer = (kind or (lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.9)))(self.net.parameters())
        inputs = torch.randn(40, 4)
        self.batch = inputs, (inputs.sum(1) > 0).long()
        given = {"evaluate": None, "held_out": self.batch, "loss": classification, "restart": None}
        keeps = loop.pop("keeps_start", True)
        self.loop = UserLoop(
            net=self.net,
            vector=ScriptVector(self.net),
            optimizer=self.optimizer,
            keeps_start=keeps,
            **{**given, **loop},
        )
        self.steps = UserLoopTrainer(self.loop)
        self.engine = InspectedEngine(
            Setup(task="attached:t", seed=3),
            MemoryBlobs(),
            checkpoints,
            build=lambda setup: parts_of_loop(self.loop, self.steps, setup),
        )

    @property
    def flat(self) -> torch.Tensor:
        return self.loop.vector.flat.clone()

    def train(self, count: int = 3) -> None:
        for _ in range(count):
            self.optimizer.zero_grad()
            classification(self.net, self.batch)[0].mean().backward()
            self.optimizer.step()
            self.steps.step += 1
            self.steps.samples += 40
        self.loop.vector.settle()

    def perform(self, effect: Any) -> Any:
        return self.engine.perform(effect)
