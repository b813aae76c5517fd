"""With this folder on PYTHONPATH, a trainer's GPU is faulty while a file in the user's folder exists.

`garbage` makes each step add noise to the weights. `blind` makes it repeat its last losses, so that the
member notices nothing.
"""

import sys
from pathlib import Path

NOISE = 0.03


def has(fault: str) -> bool:
    return (Path.home() / fault).exists()


def install() -> None:
    import torch
    from msgspec.structs import replace

    from p2ptrain.trainer.engine import Engine
    from p2ptrain.trainer.training.trainer import Trainer

    finish = Engine._finish
    evaluate = Engine._evaluate
    use_optimizer = Trainer.use_optimizer
    last = {}

    def shown(kind, loss):
        if not has("blind") or kind not in last:
            last[kind] = loss
        return last[kind]

    def faulty_finish(engine):
        trained = finish(engine)
        return replace(trained, loss=shown("training", trained.loss))

    def faulty_evaluate(engine, effect):
        evaluated = evaluate(engine, effect)
        return replace(evaluated, losses=tuple(shown("validation", one) for one in evaluated.losses))

    def faulty_optimizer(trainer, rate):
        use_optimizer(trainer, rate)
        if has("garbage"):
            weights = trainer.vector.flat
            weights.add_(torch.randn_like(weights), alpha=NOISE)

    Engine._finish = faulty_finish
    Engine._evaluate = faulty_evaluate
    Trainer.use_optimizer = faulty_optimizer


if any("p2ptrain.trainer.process" in word for word in sys.orig_argv):
    install()
