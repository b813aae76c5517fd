"""Members with their own texts exchange fragments on a slow line. A toy stands in for the GPT."""

from collections import defaultdict
from functools import partial
from itertools import product
from types import SimpleNamespace as Fake

import pytest

from p2ptrain.coordination.pair_exchange import Exchange, Meeting, RequestKind
from p2ptrain.protocol.effects import Publish, Train
from p2ptrain.protocol.manifest import AUTO, Manifest, Plan
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.invariants import InvariantChecker
from p2ptrain.sim.scenario import Scenario, build, toy_learner
from p2ptrain.strategies.gossip.averaging import Averaging, SlowWeights, Staleness, late_fragment_of
from p2ptrain.strategies.gossip.config import Config
from p2ptrain.strategies.gossip.mixing_policy import MixingPolicy
from tests.helpers import peer

PLAN = Plan(parameters=10**6, device="simulated", step_s=0.1, exchange_s=20.0, exchange_steps=16)
SLOW = Faults(upload=400_000)
OWN = {"schema": "blob:"}


class Swarm:
    """Records, for each member, whether each of its snapshots was a fragment."""

    def __init__(self, line=SLOW, plan=PLAN, seed=1, steps=3000, task=OWN):
        job = {"task": "text", "task_config": task, "strategy_config": {"unlike": 1.0}}
        manifest = Manifest(name="own", strategy="gossip", steps=steps, plan=plan, codec=AUTO, **job)
        scenario = Scenario(manifest=manifest, peers=4, faults=line, seed=seed, step_s=0.1, like=10**6)
        self.world = build(scenario, partial(toy_learner, scenario, blobs={}))
        self.hosts, self.snapshots, self.was_late = list(self.world.hosts.values()), defaultdict(list), False
        InvariantChecker(self.world)
        self.world.observers.append(self.observe)

    def observe(self, host, _):
        for one in host.effects:
            self.was_late |= isinstance(one, Train) and one.is_late
            if isinstance(one, Publish) and "swap" in one.tag:
                self.snapshots[host].append(bool(one.ranges))

    def finish(self):
        self.world.run_until(self.world.has_finished, 3000)
        assert self.world.has_finished()
        return self


@pytest.mark.parametrize("plan", [PLAN, None])
@pytest.mark.parametrize(("seed", "loss"), [(1, 0.0), (2, 0.05), (3, 0.05)])
def test_only_the_first_and_the_final_exchanges_are_whole(seed, loss, plan):
    swarm = Swarm(Faults(upload=SLOW.upload, loss=loss), plan, seed).finish()
    assert swarm.was_late
    for host in swarm.hosts:
        first, *between, last = swarm.snapshots[host]
        assert (first, last) == (False, False)
        assert sum(between) > len(between) / 2


@pytest.mark.parametrize(
    "other",
    [{"line": Faults(upload=10**7)}, {"task": OWN | {"data": "same"}}, {"task": OWN | {"model": "gpt2"}}],
    ids=["fast line", "shared text", "fine-tuning"],
)
def test_other_swarms_send_whole_weights_at_the_usual_rate(other):
    swarm = Swarm(steps=1000, **other).finish()
    assert [set(one) for one in swarm.snapshots.values()] == [{False}] * 4
    assert not swarm.was_late


def test_a_swarm_without_a_plan_sends_fragments_too():
    swarm = Swarm(plan=None, steps=1000, task=OWN).finish()
    assert swarm.was_late
    assert [set(one) for one in swarm.snapshots.values()] == [{False, True}] * 4


def test_fragments_keep_to_the_plans_traffic():
    def sent(swarm):
        swarm.world.run(600)
        return sum(host.bytes_sent for host in swarm.hosts)

    whole = sent(Swarm(Faults(upload=10**7), steps=0))
    assert 0.7 * whole < sent(Swarm(steps=0)) < 1.05 * whole


def test_a_newcomer_gets_whole_weights_first():
    swarm = Swarm()
    swarm.world.run(0)
    (newcomer := swarm.hosts[-1]).crash()
    swarm.world.run(100)
    assert any(swarm.snapshots[swarm.hosts[0]])
    newcomer.start()
    before = set()
    swarm.world.observers.append(
        lambda *_: "averaged" in newcomer.note_counts or before.update(swarm.snapshots[newcomer])
    )
    assert any(swarm.finish().snapshots[newcomer])
    assert before == {False}


def test_whole_weights_follow_one_refused_fragment_in_youth_and_three_later(monkeypatch):
    monkeypatch.setattr(Averaging, "accepts", lambda _, meeting, *__: not meeting.is_fragment)
    for host in Swarm().finish().hosts:
        verdicts = "".join(note.event[0] for _, note in host.notes if note.event in ("averaged", "refused"))
        assert verdicts.startswith("ara")
        assert "rrra" in verdicts
        assert "rrrr" not in verdicts


def accepted_rises(task, is_young, is_fragment):
    def accepts(rise):
        verdict = MixingPolicy(Config(), Averaging(SlowWeights(0, 1, 1), Staleness(200), 1, 1))
        manifest = Manifest(name="own", task="text", task_config=task)
        ctx = Fake(manifest=manifest, partners=lambda: [2, 3], pacing=Fake(stats=Fake(step_s=0.1)))
        meeting = Meeting(peer(2), 1, 5, True, 0.0, is_fragment=is_fragment)
        event = Fake(losses=(4, 4 * rise), differences=())
        return verdict.accepts(ctx, meeting, event, is_young=is_young)

    return [accepts(rise) for rise in (1.004, 1.04, 1.06)]


@pytest.mark.parametrize(("is_young", "is_fragment"), list(product((False, True), repeat=2)))
def test_only_a_young_members_fragments_may_cost_five_percent(is_young, is_fragment):
    assert accepted_rises(OWN, is_young, is_fragment) == [True, is_young and is_fragment, False]


@pytest.mark.parametrize(("me", "turn"), list(product((1, 3), (4, 5, 6))))
@pytest.mark.parametrize(("asks_fragment", "kind"), [(True, RequestKind.NEW), (False, RequestKind.KNOWN)])
def test_of_two_crossing_requests_that_for_whole_weights_wins(me, turn, asks_fragment, kind):
    exchange = Exchange(1.0, 10.0)
    exchange.begin(mine := Meeting(peer(2), 1, 5, True, 0.0, is_fragment=asks_fragment))
    theirs = Meeting(peer(2), 1, turn, False, 0.0, is_fragment=not asks_fragment)
    assert exchange.classify(peer(me), theirs) is kind
    assert mine.is_initiator


@pytest.mark.parametrize("first", range(0, 140, 28))
def test_four_turns_cover_every_weight_once(first):
    ranges = sorted(late_fragment_of(turn, 10) for turn in range(first, first + 4))
    assert ranges == [((0, 2),), ((2, 5),), ((5, 7),), ((7, 10),)]


@pytest.mark.parametrize("partners", range(1, 11))
def test_every_fragment_meets_every_partner_of_the_schedule(partners):
    assert len({(turn % partners, late_fragment_of(turn, 10)) for turn in range(256)}) == 4 * partners
