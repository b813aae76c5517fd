"""Blobs that a crash leaves behind are dropped, oldest first, so repeated crashes cannot fill the disk."""

import msgspec

from p2ptrain.coordination.progress import Memory
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Drop
from p2ptrain.protocol.inputs import Crowded, Published, Started, TrainerReady
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.faults import Faults
from tests.helpers import READY, Scripted, Table, blob, offer, only

LEFT = tuple(blob(number) for number in range(limits.HELD_BLOBS_MAX + 1))


def test_leftover_blobs_are_dropped_as_new_ones_arrive() -> None:
    table = Table(Scripted())
    table.feed(Started(held=LEFT), READY)
    dropped = [only(Drop, table.feed(Published("x", blob(100 + n), 64))) for n in range(3)]
    assert dropped == [[Drop(LEFT[0]), Drop(LEFT[1])], [Drop(LEFT[2])], [Drop(LEFT[3])]]


def test_the_best_checkpoint_survives_a_full_disk_at_startup() -> None:
    """Only the trainer, which is not ready yet, knows which blob that is."""
    table, best = Table(strategy="restart"), offer(0.1, 0)
    assert only(Drop, table.feed(Started(held=LEFT), Crowded())) == []
    memory = msgspec.msgpack.encode(Memory(best, 1.0))
    assert only(Drop, table.feed(TrainerReady(50, 1600, 8, 64, memory))) == []
    dropped = only(Drop, table.feed(Published("x", blob(100), 64)))
    assert [drop.blob for drop in dropped] == list(LEFT[1 : 1 - limits.CROWDED_BLOBS_MAX])


def test_repeated_crashes_do_not_fill_the_disk() -> None:
    swarm = SimSwarm(scenario("gossip", faults=Faults(churn=0.3, session_s=5, until_s=150)))
    most = 0
    for second in range(0, 150, 5):
        swarm.world.run(float(second))
        most = max(most, *[len(host.blobs) for host in swarm.hosts])
    assert max(host.boot for host in swarm.hosts) > 10
    assert most <= limits.HELD_BLOBS_MAX + 1 + limits.FETCHES_MAX
