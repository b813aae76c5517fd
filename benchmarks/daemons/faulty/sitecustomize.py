"""With this folder on PYTHONPATH, a trainer's GPU is faulty while a file in the user's folder exists.

`nan` makes it report a loss that is not a number. `garbage` makes each step add noise to the weights.
"""

import math
import sys
from pathlib import Path

NOISE = 0.03


def install() -> None:
    import torch
    from msgspec.structs import replace

    from p2ptrain.trainer.engine import Engine
    from p2ptrain.trainer.training.trainer import Trainer

    finish = Engine._finish
    use_optimizer = Trainer.use_optimizer

    def faulty_finish(engine):
        trained = finish(engine)
        return replace(trained, loss=math.nan) if (Path.home() / "nan").exists() else trained

    def faulty_optimizer(trainer, rate):
        use_optimizer(trainer, rate)
        if (Path.home() / "garbage").exists():
            weights = trainer.vector.flat
            weights.add_(torch.randn_like(weights), alpha=NOISE)

    Engine._finish = faulty_finish
    Trainer.use_optimizer = faulty_optimizer


if any("p2ptrain.trainer.process" in word for word in sys.orig_argv):
    install()
