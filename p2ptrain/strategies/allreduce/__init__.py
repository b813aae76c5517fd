"""Ring all-reduce: every few steps all members average their weights, with the least possible traffic.

Each member trains from the global weights and reports that it is ready. The coordinator forms a ring once all
are ready or the deadline has passed. The ring averages the weights, weighted by each member's examples in the
round, and all continue from a bit-identical mean. With `round_steps` 1 this is synchronous data-parallel
training. A late member joins the next ring, and counts less for each ring it missed. If a member falls
silent, a new ring is formed at once without it, from the same weights.

Each member evaluates the mean on its validation data and rejects a harmful one. All members then publish
their contributions. The coordinator inspects all of them and the others a few; liars are accused and
excluded. The coordinator is elected (coordination/terms/), and replaced if it is silent,
distrusted or yields no good means. Within one computer, torch.distributed does the same job
(trainer/training/data_parallel.py).

Source: Patarasuk and Yuan 2009.
"""

from p2ptrain.strategies.allreduce.protocol import Config
from p2ptrain.strategies.allreduce.strategy import MESSAGES, PHASES, Phase, Strategy

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy"]
