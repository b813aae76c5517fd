"""A member claims only what its exchanges bear out, is not hurt by other data, and hears of problems."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.display import claims
from p2ptrain.protocol.effects import Evaluate, Fetch, Split, Train
from p2ptrain.protocol.inputs import FetchFailed, PeerUp, Trained
from p2ptrain.sim.conformance import SimSwarm, StrategyVariant, scenario
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.toy import SIZE, ToyLearner

OWN_FILES = {"schema": "blob:", "data": "own"}
SHARED_FILES = {"schema": "blob:", "data": "shared"}


class Reader(ToyLearner):
    """Learns a text whose best weights all equal `topic`, with noise. Its loss is on that text."""

    def __init__(self, number, topic, blobs):
        super().__init__(0, number, blobs)
        self._goal, self._own, self.gains = (topic,) * SIZE, (-0.9,) * SIZE, []
        self._saved = self._own, *self._saved[1:]

    def loss_of(self, vector):
        return 1 + math.dist(vector, self._goal) ** 2

    def score(self, split=Split.TEST):
        return self.loss_of(self._own), None

    def perform(self, effect):
        answer = super().perform(effect)
        if isinstance(effect, Evaluate):
            return replace(answer, losses=tuple(self.loss_of(self._find(ref)) for ref in effect.refs))
        if isinstance(effect, Train):
            self.gains.append(effect.gain)
        return replace(answer, signal=0.02) if isinstance(answer, Trained) and effect.gain else answer


def swarm(topics, files, strategy="gossip", steps=10**6, **settings):
    described, blobs = (
        scenario(StrategyVariant(strategy, settings), peers=len(topics), steps=steps, step_s=0.1),
        {},
    )
    described = replace(described, manifest=replace(described.manifest, task_config=files, objective="own"))
    them = SimSwarm(described, lambda number: Reader(number, topics[number], blobs))
    them.world.run(0.0)
    for host in them.hosts:
        for other in them.hosts:
            if other is not host:
                host.feed(PeerUp(other.peer))
    return them


def said(host):
    return claims.speed(host.node.view(host.world.now))


def block_downloads(world, readers):
    fetch = world.handlers[Fetch]

    def fail(host, effect):
        if host in readers:
            host.feed_later(1.0, FetchFailed(effect.blob, "the line is blocked"))
        else:
            fetch(host, effect)

    world.handlers[Fetch] = fail


@pytest.mark.parametrize("strategy", ["gossip", "federated"])
@pytest.mark.parametrize(("files", "is_claimed"), [({}, True), (SHARED_FILES, True), (OWN_FILES, False)])
def test_a_speedup_is_claimed_only_on_one_distribution(strategy, files, is_claimed):
    them = swarm([0.5, 0.5], files, strategy)
    them.world.run(40)
    assert ("times as fast" in said(them.hosts[0])) is is_claimed
    assert [host.node.warnings() for host in them.hosts] == [(), ()]


def test_related_files_mix_and_the_gain_is_stated():
    them = swarm([0.5, 0.5], OWN_FILES)
    them.world.run(60)
    host = them.hosts[0]
    assert host.note_counts.get("refused", 0) < host.note_counts["averaged"] / 3
    assert host.node.view(60).together.loss_change < 0
    assert "helps" in said(host)
    assert host.learner.gains[-1] == 2


@pytest.mark.parametrize("steps", [20, 400])
def test_unrelated_files_end_no_worse_than_alone(steps):
    alone, them = swarm([0.5], OWN_FILES, steps=steps), swarm([0.5, -0.5], OWN_FILES, steps=steps)
    assert alone.finish()
    assert them.finish()
    assert them.losses()[0] < 1.02 * alone.losses()[0]


def test_unrelated_files_are_reported_and_give_no_gain():
    them = swarm([0.5, -0.5], OWN_FILES)
    them.world.run(30)
    for host in them.hosts:
        assert "would raise" in said(host)
        assert ["unlike=" in warning for warning in host.node.warnings()] == [True, True]
        assert host.learner.gains[-1] == 1


def test_members_that_part_at_the_end_no_longer_claim_that_mixing_helps():
    them = swarm([0.5, 0.5], OWN_FILES, steps=400)
    them.world.run_until(lambda: them.hosts[0].learner.step >= 350, 100)
    assert "helps" in said(them.hosts[0])
    them.hosts[1].learner._goal = (-0.5,) * SIZE
    assert them.finish()
    assert "not mixing" in said(them.hosts[0])


@pytest.mark.parametrize(("change", "words"), [(-0.01, "helps"), (0.01, "too little"), (0.03, "hurts")])
def test_a_rise_within_the_default_limit_is_not_called_harm(change, words):
    view = swarm([0.5], OWN_FILES).hosts[0].node.view(0)
    together = replace(view.together, is_mixing=True, loss_change=change)
    assert words in claims.speed(replace(view, state="finished", loss=4.0, together=together))


def test_unlike_mixes_anyway_and_the_harm_is_stated():
    them = swarm([0.5, -0.5], OWN_FILES, unlike=1.0)
    them.world.run(30)
    assert "refused" not in them.hosts[0].note_counts
    assert "hurts" in said(them.hosts[0])


def test_failing_downloads_end_the_claim_and_both_sides_are_told_until_they_work_again():
    them, blocked = swarm([0.5, 0.5], {}), []
    reader, author = them.hosts
    block_downloads(them.world, blocked)
    them.world.run(30)
    blocked.append(reader)
    them.world.run(50)
    assert [said(host) for host in them.hosts if "times as fast" in said(host)] == []
    assert "the line is blocked" in reader.node.warnings()[0]
    assert "cannot download" in author.node.warnings()[0]
    assert reader.learner.gains[-1] == 1
    blocked.clear()
    them.world.run(70)
    assert all("times as fast" in said(host) and not host.node.warnings() for host in them.hosts)


def test_a_slow_member_that_never_averaged_claims_nothing():
    them = swarm([0.5, 0.5], {})
    them.hosts[0].trainer.whole_step_s = 0.9
    block_downloads(them.world, them.hosts[:1])
    them.world.run(150)
    assert them.hosts[0].node.view(150).together.speedup is None


def test_only_the_member_whose_weights_are_refused_is_told():
    them = swarm([0.5] * 4, {})
    them.hosts[0].learner.poison = Poison.NOISE
    them.world.run(30)
    assert "nobody uses" in them.hosts[0].node.warnings()[0]
    assert not any(host.node.warnings() for host in them.hosts[1:])


def test_warnings_end_when_the_partner_leaves():
    them = swarm([0.5, -0.5], OWN_FILES)
    them.world.run(30)
    assert them.hosts[0].node.warnings()
    them.hosts[1].crash()
    them.world.run(45)
    (left,) = them.hosts[0].node.warnings()
    assert left.startswith("no other member is online")
