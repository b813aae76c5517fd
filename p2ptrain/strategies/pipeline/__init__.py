"""Pipeline parallelism: the model is split across peers; micro-batches flow forward and gradients back.

In each round a coordinator arranges the members into pipelines, which all start from the same weights. Each
member computes only its layers, on the examples of its pipeline's first member, and steps in sync with the
others (`Stage`). It then submits its layers. The coordinator merges them, averaging parallel pipelines, and
evaluates the result. The next round starts from it, with every member moved on by one position. If a peer
fails, its pipeline stops at that step: the others submit what they have, its layers stay as they were, and
the next round runs without it. If the coordinator fails, another member takes over.

With `split`, a member holds only its stage in memory, and the whole model only on disk.

Gradients are not delayed. Up to rounding, a pipeline takes the same steps as one peer with all layers, and n
peers wait 2 (n - 1) latencies per step. Delayed gradients would wait less but lose accuracy: on MNIST, 0.953
at 8 steps of delay and 0.90 to 0.92 at 40 (measured). Source: GPipe, 1811.06965.
"""

from p2ptrain.strategies.pipeline.protocol import Config
from p2ptrain.strategies.pipeline.strategy import MESSAGES, PHASES, Phase, Strategy

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy"]
