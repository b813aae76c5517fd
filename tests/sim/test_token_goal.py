"""A goal in tokens: all members' steps count towards one schedule and one end."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Send, Sign, Train
from p2ptrain.protocol.inputs import Assigned, Briefed, Budgeted, Trained
from p2ptrain.protocol.manifest import Plan
from p2ptrain.protocol.messages import Report, Steps
from p2ptrain.protocol.signed_envelope import ENVELOPE_BYTES, MessageCodec
from p2ptrain.sim.conformance import ALL, FAULT_PROFILES, SimSwarm, scenario
from p2ptrain.sim.scenario import own_seed
from p2ptrain.sim.toy import ToyLearner

STEP_TOKENS = 32


class Learner(ToyLearner):
    """Reports gradient noise, as real trainers do, and keeps its requests with the step of each."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.requests = []

    def perform(self, effect):
        if isinstance(effect, Train):
            self.requests.append((self.step, effect))
        answer = super().perform(effect)
        return replace(answer, signal=0.02) if isinstance(answer, Trained) and effect.gain else answer

    @property
    def position(self):
        """Where the learning rate schedule is."""
        return self.step + self.requests[-1][1].ahead


def swarm(peers, goal, *, step_s=0.1, away=0, faults=None, seed=1, introduce=False, **agreed):
    """The last `away` members have not joined yet."""
    described, blobs = (
        scenario("gossip", peers=peers, steps=goal, step_s=step_s, faults=faults, seed=seed),
        {},
    )
    agreed = {"steps": 0, "tokens": goal * STEP_TOKENS, **agreed}
    text = replace(described.manifest, task="text", task_config={"batch_size": 4, "context": 8}, **agreed)
    described = replace(described, manifest=text, introduce=introduce)
    them = SimSwarm(described, lambda number: Learner(0, own_seed(described, number), blobs))
    them.world.run(0.0)
    for host in them.hosts[peers - away :]:
        host.crash()
    return them


def finish(them, most=2000.0):
    assert them.world.run_until(them.world.has_finished, them.world.now + most)
    return them.world.now


def taken(hosts):
    return sum(host.learner.step for host in hosts)


def shown(host):
    return host.node.view(host.world.now).swarm_step


def test_alone_it_equals_that_many_steps():
    by_tokens, by_steps = swarm(1, 333), swarm(1, 333, tokens=0, steps=333)
    assert finish(by_tokens) == finish(by_steps)
    assert by_tokens.hosts[0].learner.requests == by_steps.hosts[0].learner.requests
    assert (shown(by_tokens.hosts[0]), shown(by_steps.hosts[0])) == (333, 0)


@pytest.mark.parametrize("agreed", [{}, {"strategy_config": {"exchange_steps": 20}}])
def test_two_members_share_the_schedule_and_end_in_half_the_time_with_one_model(agreed):
    them = swarm(2, 3000, **agreed)
    assert finish(them) < 0.6 * 3000 * 0.1
    assert 3000 <= taken(them.hosts) < 3100
    for host in them.hosts:
        assert host.learner.position == pytest.approx(3000, abs=60)
        gains = [train.gain for _, train in host.learner.requests if train.gain]
        assert gains[-1] < 1.4 < 1.9 < max(gains)
    assert them.losses()[0] == pytest.approx(them.losses()[1], rel=1e-3)


def test_the_count_outlasts_the_founder_and_a_restart_of_everyone_else():
    them = swarm(3, 5000, away=2)
    founder, second, third = them.hosts
    them.world.run(150)
    second.start()
    them.world.run(170)
    founder.crash()
    them.world.run(200)
    second.crash()
    second.start()
    third.start()
    them.world.run(215)
    assert founder.learner.step > 2 * taken([second, third])
    for value in shown(third), third.learner.position, second.learner.position:
        assert taken(them.hosts) - 150 < value <= taken(them.hosts) + 50
    finish(them)
    assert taken(them.hosts) == pytest.approx(5000, abs=150)


def test_a_bootstrap_passes_the_count_on_when_no_member_is_online():
    them = swarm(3, 5000, away=2, introduce=True)
    founder, server, newcomer = them.hosts
    server.setup = replace(server.setup, contact=replace(server.setup.contact, trains=False))
    server.start()
    server.lose_trainer("it has none", math.inf)
    them.world.run(60)
    founder.crash()
    them.world.introducer = server.peer
    them.world.run(80)
    newcomer.start()
    them.world.run(110)
    assert newcomer.learner.position == pytest.approx(taken([founder, newcomer]), abs=60)


def test_two_that_join_at_once_count_the_founders_steps():
    them = swarm(3, 5000, away=2)
    them.world.run(150)
    for host in them.hosts[1:]:
        host.start()
    them.world.run(160)
    assert all(host.learner.position > 1500 for host in them.hosts)


@pytest.mark.parametrize("evaluates", [False, True])
def test_a_laptop_follows_a_card_that_is_100_times_as_fast(evaluates):
    them = swarm(2, 2000, away=1)
    card, laptop = them.hosts
    laptop.step_s = 10.0
    laptop.start()
    if evaluates:
        them.world.run(30)
        laptop.feed(Assigned(trains=False))
        laptop.lose_trainer("its role changed", 1.0)
    them.world.run(100)
    assert shown(laptop) == pytest.approx(card.learner.step, abs=100)
    finish(them, 800)
    assert 1900 < card.learner.step <= 2000 == shown(laptop)
    assert laptop.learner.score()[0] <= 1.05 * card.learner.score()[0]


def test_the_count_needs_no_exchanges():
    them = swarm(2, 4000, step_s=0.5)
    for host in them.hosts:
        host.feed(Budgeted(per_day=0, upload=64 / 3600))
    them.world.run(500)
    assert all(host.note_counts["averaged"] <= 2 for host in them.hosts)
    assert all(host.learner.position == pytest.approx(taken(them.hosts), abs=40) for host in them.hosts)
    finish(them)
    assert them.losses()[0] == pytest.approx(them.losses()[1], rel=1e-3)


@pytest.mark.parametrize("late", [1, 2])
def test_members_that_join_after_the_end_get_the_result(late):
    them = swarm(2 + late, 600, away=late)
    finish(them)
    best = them.hosts[0].node.reports.best().message.offer.loss
    for host in them.hosts[2:]:
        host.start()
    finish(them, 60)
    for host in them.hosts[2:]:
        assert host.learner.step <= 50
        assert best * 0.95 <= host.learner.score()[0] <= max(them.losses()[:2]) * 1.001
        assert not host.node.view(0).trained_alone


@pytest.mark.parametrize(
    ("goal", "steps"),
    [({}, 600), ({"tokens": 1200 * STEP_TOKENS}, 1200), ({"tokens": 0, "steps": 500}, 1000)],
)
def test_finished_members_resume_only_for_a_new_goal(goal, steps):
    them = swarm(2, 600)
    finish(them)
    for host in them.hosts:
        host.crash()
        host.setup = replace(host.setup, manifest=replace(host.setup.manifest, **goal))
        host.start()
    finish(them)
    assert steps <= taken(them.hosts) <= steps + 100


def test_a_plateau_still_stops_the_run_until_the_goal_changes():
    them = swarm(1, 10**6)
    (host,) = them.hosts
    finish(them)
    stopped = host.learner.step
    assert "tokens=" in host.node.view(0).reason
    host.crash()
    host.setup = replace(host.setup, manifest=replace(host.setup.manifest, tokens=10**9))
    host.start()
    them.world.run(them.world.now + 10)
    assert host.learner.step > stopped


def lie(world, liar):
    """Make a member claim the largest count for itself, for the others and for invented members."""
    members = [host.peer[:8] for host in world.hosts.values()] + [bytes([n]) * 8 for n in range(9)]
    send, sign = world.handlers[Send], world.handlers[Sign]

    def send_lie(host, effect):
        is_lie = host is liar and isinstance(effect.message, Steps)
        send(host, Send(effect.to, Steps(tuple((one, 2**53) for one in members))) if is_lie else effect)

    def sign_lie(host, effect):
        is_lie = host is liar and isinstance(effect.statement, Report)
        sign(host, Sign(replace(effect.statement, step=2**53, finished=True)) if is_lie else effect)

    world.handlers |= {Send: send_lie, Sign: sign_lie}


@pytest.mark.parametrize("honest", [2, 4])
def test_one_liar_cannot_take_more_than_half_of_the_run(honest):
    them = swarm(honest + 1, 5000)
    them.world.run(35)
    lie(them.world, them.hosts[-1])
    them.world.run(45)
    assert all(host.node.state is State.TRAINING for host in them.hosts[:-1])
    finish(them)
    assert taken(them.hosts[:-1]) >= 2500


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.thorough)])
@pytest.mark.parametrize("peers", [5, pytest.param(12, marks=pytest.mark.thorough)])
def test_no_step_counts_twice_under_faults(peers, seed):
    them = swarm(peers, 800 * peers, faults=replace(FAULT_PROFILES[ALL], liars=0.0), seed=seed)
    most = dict.fromkeys(them.hosts, 0)

    def check(host, _):
        most[host] = max(most[host], host.learner.step)
        assert host.node.view(0, with_peers=False).swarm_step <= sum(most.values())

    them.world.observers.append(check)
    them.world.run(121)
    finish(them)
    assert taken(them.hosts) < 1.1 * 800 * peers


def test_other_swarms_send_no_count():
    them, sent = swarm(3, 100, tokens=0, steps=100), []
    them.world.observers.append(
        lambda host, _: sent.extend(e.message for e in host.effects if type(e) is Send)
    )
    finish(them)
    assert sent
    assert Steps not in map(type, sent)


def test_the_largest_table_fits_in_a_frame():
    _, data = MessageCodec().encode(Steps(((bytes(8), 2**53),) * limits.COUNTED_MAX))
    assert ENVELOPE_BYTES + len(data) < min(42_000, limits.FRAME_BYTES_MAX)


@pytest.mark.thorough
def test_two_laptops_doubt_a_card_but_end_with_its_result():
    them = swarm(3, 20_000, step_s=1.0, away=1)
    *laptops, card = them.hosts
    them.world.run(40)
    card.step_s = 0.01
    card.start()
    assert them.world.run_until(lambda: card.node.state is State.FINISHED, 400)
    assert taken(them.hosts) == pytest.approx(20_000, rel=0.01)
    for host in laptops:
        assert shown(host) == 20_000
        assert any("one member" in warning for warning in host.node.warnings())
    finish(them, 4000)
    assert max(them.losses()) < 1.05 * card.learner.score()[0]


@pytest.mark.parametrize(("brief", "is_capped"), [({}, True), ({"is_private": True}, False)])
def test_a_visitor_counts_at_the_planned_speed(brief, is_capped):
    them = swarm(3, 6000, step_s=1.0, plan=Plan(parameters=10, device="card", step_s=1.0))
    for host in them.hosts:
        host.feed(Briefed((them.hosts[0].peer,), **brief))
    them.world.run(60.0)
    them.hosts[2].trainer.whole_step_s = 0.5
    them.world.run(300.0)
    before = [shown(host) for host in them.hosts]
    them.world.run(700.0)
    grown = [shown(host) - at for host, at in zip(them.hosts, before, strict=True)]
    assert grown == pytest.approx([1240 if is_capped else 1600] * 3, rel=0.07)
