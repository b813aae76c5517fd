"""The cases of `generations` with light peers.

python -m benchmarks.simulated.generations_model --peers 100

The calendar is not compressed. The product's code chooses entry points and stewards, judges the founder's
absence, checks invites, issues and renews certificates, and chooses a bootstrap's copies. The rest is a
model: time passes in minutes, requests are instant, and a power cut goes unnoticed for ten minutes. Weights
are a loss that training lowers; a trainer copies a better one from one random peer a minute. One member in
ten lies to the bootstrap. It tells whether a stranger gets in, but not how fast.
"""

import time

import click

from benchmarks.simulated.generations import options
from benchmarks.store import store
from lab.whole.light_swarm import LightSwarm

if __name__ == "__main__":
    given = options(__doc__, 100).parse_args()
    swarm = LightSwarm(given.case, given.peers, given.seed)
    survival = swarm.run(given.days)
    store(survival.figures())
    click.echo(f"{survival}; highest slot {swarm.slot_max}; {time.process_time():.0f} CPU s")
