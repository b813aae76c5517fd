"""Parameter server: workers push weight deltas to servers and pull the new weights.

The weights are split into shards, each served by a peer that also trains. A worker takes some steps from the
newest weights, publishes its delta for each shard and asks that shard's server for the next version. In
`sync` mode it waits until enough workers have pushed. In `async` mode it keeps training, and each delta is
applied at once, discounted by its staleness. Servers evaluate deltas before applying them, and workers
evaluate what servers return. A coordinator assigns the shards. If a server is gone, another peer takes over
its shard and resumes from the newest version that any peer holds.

Source: Li 2014, adapted to untrusted servers.
"""

from p2ptrain.strategies.parameter_server.protocol import Config
from p2ptrain.strategies.parameter_server.strategy import MESSAGES, PHASES, Phase, Strategy

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy"]
