"""Newcomers and slow computers still reach the swarm's best weights."""

import pytest

from p2ptrain.coordination.catch_up import CatchUp
from p2ptrain.protocol.effects import Adopt, Fetch
from p2ptrain.protocol.inputs import Evaluated, Fetched, FetchFailed, Input, Trained, TrainerLost
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.host import Host
from tests.helpers import READY, Author, Table, offer, only, peer

ANNA, BERT = 2, 3
LIE, TRUE = offer(0.01), offer(0.4)


@pytest.mark.parametrize(
    "answers",
    [
        [FetchFailed(LIE.blob, "unavailable")],
        [
            Fetched(LIE.blob, peer(ANNA)),
            Evaluated("join", (0.6, 9.0), (0.0,) * 2, (0.0,) * 2, (0.0,) * 2, 128),
        ],
    ],
    ids=["a message was lost", "it was a lie"],
)
def test_a_newcomer_tries_another_peer_after_a_failure(answers: list[Input]) -> None:
    node = Table(strategy="gossip", others=[ANNA, BERT], steps=10_000)
    anna, bert = Author(ANNA), Author(BERT)
    node.feed(anna.news(anna.reports(0.01, step=9000)), bert.news(bert.reports(0.4, step=5000)))
    assert [fetch.blob for fetch in only(Fetch, node.feed(READY))] == [LIE.blob]
    node.feed(*answers)
    assert [fetch.blob for fetch in only(Fetch, node.feed(Trained(50, 1600, 0.6, 1.0)))] == [TRUE.blob]
    losses = (0.6, 0.4)
    effects = node.feed(
        Fetched(TRUE.blob, peer(BERT)), Evaluated("join", losses, losses, losses, losses, 128)
    )
    assert [adopt.ref for adopt in only(Adopt, effects)] == [TRUE.blob]


def test_a_liar_with_ever_new_offers_does_not_block_catch_up() -> None:
    node = Table(strategy="gossip", others=[ANNA, BERT], steps=10_000)
    anna, bert = Author(ANNA), Author(BERT)
    node.feed(anna.news(anna.reports(0.01, step=9000)), bert.news(bert.reports(0.4, step=5000)), READY)
    node.feed(FetchFailed(LIE.blob, "unavailable"), anna.news(anna.reports(0.02, step=9000)))
    assert [fetch.blob for fetch in only(Fetch, node.feed(Trained(50, 1600, 0.6, 1.0)))] == [TRUE.blob]


def test_catch_up_completes_while_waiting_for_a_ring() -> None:
    node, anna = Table(strategy="allreduce", others=[ANNA, BERT], steps=10_000), Author(ANNA)
    node.feed(anna.news(anna.reports(0.4, step=5000)), READY, Fetched(TRUE.blob, peer(ANNA)))
    losses = (0.6, 0.4)
    effects = node.feed(Trained(50, 1600, 0.6, 1.0), Evaluated("join", losses, losses, losses, losses, 128))
    assert [adopt.ref for adopt in only(Adopt, effects)] == [TRUE.blob]


def test_catch_up_adopts_the_weights_that_it_evaluated() -> None:
    newcomer, losses = CatchUp(), (0.6, 0.4)
    newcomer.measure(TRUE, 128)
    newcomer.measure(LIE, 128)
    effects = newcomer.decide(Evaluated("join", losses, losses, losses, losses, 128))
    assert [adopt.ref for adopt in only(Adopt, effects)] == [TRUE.blob]


@pytest.mark.parametrize("strategy", ["restart", "polytope"])
def test_a_slow_computer_ends_with_the_best_result_too(strategy: str) -> None:
    """The others finished minutes ago and send nothing new."""
    them = SimSwarm(scenario(strategy, peers=6, steps=1000))
    slow = them.hosts[-1]
    slow.step_s *= 5
    assert them.finish()
    assert slow.learner.score()[0] <= 1.01 * min(them.losses())


@pytest.mark.parametrize("strategy", ["gossip", "pipeline"])
def test_a_slow_computer_gets_the_result_from_peers_without_a_trainer(strategy: str) -> None:
    them, resting = SimSwarm(scenario(strategy, peers=5, steps=600)), list[int]()
    slow = them.hosts[-1]
    slow.step_s *= 10

    def rest(host: Host, now: Seconds) -> None:
        if host.number not in resting and host.node.trainer_lifetime.can_stop(now):
            resting.append(host.number)
            host.feed_later(0.0, TrainerLost("stopped to free memory", 0.0))

    them.world.observers.append(rest)
    assert them.finish()
    assert len(resting) == 4
    assert slow.learner.score()[0] <= 1.01 * min(them.losses())
