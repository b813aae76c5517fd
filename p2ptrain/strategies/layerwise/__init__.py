"""Layer-wise training: peers train different blocks of layers in parallel, and the blocks are then merged.

In each round the coordinator announces the global weights and assigns each peer a block. The peer checks the
weights, trains its block on its own data and publishes only those layers. The coordinator merges the blocks,
compares the result with the previous weights, drops harmful blocks and announces the next global weights.
Peers on the same block are averaged and act as each other's backup.

In `local` mode a block minimises its own loss through an auxiliary head. Later layers need not be computed,
which makes rounds shorter than full training. In `global` mode it minimises the whole model's loss with the
other layers frozen, and a line search picks the step size.

The coordinator is elected (coordination/terms/). One message states a whole round, so a new one can finish
it with the blocks already trained. A lone peer trains the whole model.

Sources: parallel layers, Zykina and Sharun 2025; local losses, Belilovsky 2020 and Nokland 2019.
"""

from p2ptrain.strategies.layerwise.protocol import Config
from p2ptrain.strategies.layerwise.strategy import MESSAGES, Strategy
from p2ptrain.strategies.layerwise.worker import PHASES, Phase

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy"]
