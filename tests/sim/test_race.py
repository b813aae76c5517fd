"""The race for the learning rate with which `gossip` can open, on a toy whose best rate is known."""

import math
from collections import defaultdict

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.effects import Note, Send, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.inputs import Briefed, Paused, Resumed
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim import conformance
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.toy import ToyLearner
from p2ptrain.strategies.gossip.race import rule
from p2ptrain.strategies.gossip.race.hint import DEAD_STEPS, HINT
from p2ptrain.strategies.gossip.race.team import RaceRank

ONE_LINE = 15 + 30 + 60
"""The steps of one candidate in each heat."""

OWN_FILES = {"schema": "blob:", "data": "own"}


class Bowl(ToyLearner):
    """Its weights shrink fastest at `best` times the task's rate. At eight times that, they diverge."""

    best = 1.0
    offset = 0.0

    def _moved(self, steps, goal):
        ratio = self._lr_scale / self.best
        kept = math.nan if ratio > 8 else math.exp(-0.01 * steps * min(ratio, 1 / ratio))
        return tuple(kept * one for one in self.weights())

    def _evaluate(self, effect):
        found = super()._evaluate(effect)
        if not hasattr(found, "losses"):
            return found
        return replace(found, losses=tuple(self.offset + math.hypot(*self._find(one)) for one in effect.refs))


class Dead(ToyLearner):
    """Its steps change nothing, as in a network that a high rate has killed."""

    def _moved(self, steps, goal):
        return self.weights()


class Race(SimSwarm):
    def __init__(self, members, best=0.1, race=True, **fields):
        blobs = {}
        manifest = Manifest(name="t", task="toy", strategy_config={"race": race}, **{"steps": 1000} | fields)
        scenario = Scenario(
            manifest=manifest, peers=members, faults=Faults(latency_s=0.05), for_s=0, step_s=0.1
        )
        super().__init__(scenario, lambda number: Bowl(0, number, blobs))
        self.best = best
        self.notes = defaultdict(dict)
        self.world.observers.append(self._observe)
        for host in self.hosts:
            host.learner.best = best

    def _observe(self, host, now):
        for note in (one for one in host.effects if isinstance(one, Note)):
            self.notes[note.event][host.number] = note.fields | {"at": now}

    def race_steps(self):
        return sorted(one["step"] for one in self.notes["race_ended"].values())

    def until_ended(self, hosts):
        assert self.world.run_until(lambda: all(one.number in self.notes["race_ended"] for one in hosts), 300)
        self.world.run(self.world.now + 1)

    def finds_the_rate(self, hosts):
        self.until_ended(hosts)
        (scale,) = {host.learner._lr_scale for host in hosts}
        return 1 / 1.3 < scale / rule.LONG_RUN / self.best < 1.3

    def lets_lie(self, liar, lie):
        self.world.run(0.01)
        handle = liar.node.handle

        def told(effect):
            is_standing = isinstance(effect, Send) and isinstance(effect.message, RaceRank)
            return Send(effect.to, lie(effect.message)) if is_standing else effect

        liar.node.handle = lambda now, event: list(map(told, handle(now, event)))


@pytest.mark.parametrize(
    ("members", "lines"), [(1, [4]), (2, [2, 2]), (3, [1, 1, 2]), (4, [1] * 4), (16, [1] * 16)]
)
def test_members_share_the_candidates(members, lines):
    race = Race(members)
    assert race.finds_the_rate(race.hosts)
    assert race.race_steps() == [ONE_LINE * one for one in lines]


@pytest.mark.parametrize("best", [0.02, 1.0, 30.0])
def test_a_team_with_spare_members_ends_with_one_model(best):
    race = Race(6, best)
    assert race.finds_the_rate(race.hosts)
    assert race.finish()
    assert max(math.dist(race.hosts[0].learner.weights(), one.learner.weights()) for one in race.hosts) < 1e-3
    assert not any("diverged" in one["reason"] for one in race.notes["finished"].values())


@pytest.mark.parametrize("restarts", [False, True])
def test_averaging_begins_at_the_initial_weights_with_a_new_schedule(restarts):
    race = Race(1)
    learner = race.hosts[0].learner
    initial, perform, seen = learner.weights(), learner.perform, []

    def watched(effect):
        if isinstance(effect, Train) and effect.discarded == learner.step:
            seen.append((learner.weights(), effect.discarded))
        return perform(effect)

    learner.perform = watched
    if restarts:
        race.world.run(6)
        race.hosts[0].lose_trainer("out of memory", 1)
    assert race.finish()
    assert seen[-1] == (initial, *race.race_steps())


def test_the_waits_of_a_race_do_not_count_as_the_cost_of_an_exchange():
    def first_cost(race):
        (*_, host) = race.hosts
        race.world.run_until(lambda: host.number in race.notes["averaged"], 60, 0.05)
        return host.node.context.pacing.stats.exchange_cost

    assert first_cost(Race(4)) <= first_cost(Race(4, race=False)) + 0.5


def test_an_easier_validation_set_does_not_win_a_heat():
    race = Race(4)
    for host in race.hosts:
        host.learner.offset = 10.0 * host.number
    assert race.finds_the_rate(race.hosts)
    assert not race.notes["race_refused"]


@pytest.mark.parametrize(("late", "is_trusted"), [(1, False), (3, True)])
def test_latecomers_take_the_result(late, is_trusted):
    race = Race(1 + late)
    founder, *others = race.hosts
    race.world.run(0.01)
    for host in others:
        host.crash()
    race.until_ended([founder])
    for host in others:
        host.start()
        host.feed(Briefed((founder.peer,) * is_trusted))
    assert race.finds_the_rate(race.hosts)
    assert race.race_steps() == [*[0] * late, 4 * ONE_LINE]


@pytest.mark.parametrize("at", [1, 4, 9])
@pytest.mark.parametrize("how", ["crashes", "pauses", "crawls"])
def test_a_member_that_leaves_does_not_stall_the_race(at, how):
    race = Race(4)
    gone, *others = race.hosts
    race.world.run(at)
    if how == "crashes":
        gone.crash()
    elif how == "pauses":
        gone.feed(Paused("a game"))
    else:
        gone.step_s = gone.trainer.whole_step_s = 1000.0
    assert race.finds_the_rate(others)
    assert race.world.now < 45
    if how == "pauses":
        gone.feed(Resumed())
        assert race.finds_the_rate(race.hosts)


def test_a_false_claim_is_found_out():
    race = Race(4, best=10.0)
    liar, *honest = sorted(race.hosts, key=lambda one: one.peer)
    race.lets_lie(
        liar, lambda said: replace(said, entries=tuple(replace(one, change=-99.0) for one in said.entries))
    )
    assert race.finds_the_rate(honest)
    assert len(race.notes["race_refused"]) == 3


@pytest.mark.parametrize("members", [3, 4])
def test_one_member_cannot_declare_the_result(members):
    race = Race(members)
    liar, *honest = race.hosts
    race.lets_lie(liar, lambda _: RaceRank((3, 3, 3), (), True))
    assert race.finds_the_rate(honest)


def test_others_move_a_members_own_result_only_so_far():
    own = rule.agreed_scale((1, 2, 1), [])
    assert rule.agreed_scale((1, 2, 1), [(3, 3, 3)] * 5) == pytest.approx(3 * own)


def test_with_own_files_each_member_compares_only_its_own_losses():
    race = Race(3, task_config=OWN_FILES)
    for host, best in zip(race.hosts, (0.05, 0.1, 0.2), strict=True):
        host.learner.best = best
    assert race.finds_the_rate(race.hosts)
    assert min(race.race_steps()) > 3.5 * ONE_LINE
    alone = Race(1)
    alone.until_ended(alone.hosts)
    assert race.world.now <= alone.world.now + 1  # nobody has waited for another


@pytest.mark.parametrize("at", [8, 60])
def test_a_restart_repeats_an_unfinished_race_and_keeps_a_result(at):
    race = Race(1)
    (host,) = race.hosts
    race.world.run(at)
    host.crash()
    host.start()
    assert race.finish()
    assert race.finds_the_rate([host])
    assert host.note_counts["race_ended"] == 1
    assert host.node.view(race.world.now).race.startswith("chose 0.05")


def test_a_run_that_is_too_short_for_a_race_ends():
    race = Race(1, steps=10)
    assert race.finish()
    assert race.notes["race_ended"][0]["how"] == "cut short"
    assert race.hosts[0].learner.step == 10


@pytest.mark.parametrize(("best", "is_named"), [(0.001, True), (1.0, False)])
def test_a_run_that_diverges_early_names_the_race(best, is_named):
    race = Race(2, best, race=False)
    race.world.run(30)
    assert (HINT in race.hosts[0].node.warnings()) == is_named


def test_a_run_that_stays_at_the_untrained_loss_names_the_race():
    blobs = {}
    scenario = Scenario(manifest=Manifest(name="t", task="toy", steps=1000), peers=1, for_s=0, step_s=0.1)
    swarm = SimSwarm(scenario, lambda number: Dead(0, number, blobs))
    (host,) = swarm.hosts
    swarm.world.run(5)
    assert 0 < host.learner.step < DEAD_STEPS
    assert HINT not in host.node.warnings()
    swarm.world.run(45)
    assert HINT in host.node.warnings()


def test_a_script_cannot_race():
    with pytest.raises(ManifestError, match="race"):
        Manifest(name="t", task="attached:a", strategy_config={"race": True}).check()


@pytest.mark.parametrize("profile", conformance.FAULT_PROFILES)
def test_a_run_with_a_race_ends_under_faults(profile):
    variant = conformance.StrategyVariant("gossip", {"race": True})
    for seed in range(3):
        swarm = SimSwarm(conformance.scenario(variant, seed=seed, faults=conformance.FAULT_PROFILES[profile]))
        assert swarm.finish(), seed
        assert math.isfinite(swarm.loss()), seed
