"""A learner in virtual time behaves like the trainer process, as far as strategies can tell."""

import pytest

from p2ptrain.protocol.effects import Adopt, Effect, Evaluate, Guide, Halt, Publish, Sign, Train
from p2ptrain.protocol.inputs import Evaluated, Input, Published, Shared, Trained
from p2ptrain.protocol.shared_effects import Apply, LocalChange, OpenShared
from p2ptrain.protocol.types import OWN, Seconds
from p2ptrain.sim.conformance import SimSwarm, scenario
from p2ptrain.sim.host import Host
from p2ptrain.sim.toy import ToyLearner
from p2ptrain.sim.trainer import SimTrainer

STEP_S = 0.1


class Bench:
    """A trainer, and the clock that wakes it."""

    def __init__(self) -> None:
        self.now: Seconds = 0.0
        self.learner = ToyLearner(0, 1, {})
        self.answers: list[tuple[Seconds, Input]] = []
        self._wakes: list[tuple[Seconds, int]] = []
        self.trainer = SimTrainer(
            self.learner,
            self.learner.ready(),
            STEP_S,
            lambda delay, answer: self.answers.append((self.now + delay, answer)),
            lambda delay, job: self._wakes.append((self.now + delay, job)),
        )

    def perform(self, effect: Effect, at: Seconds) -> None:
        self.run(at)
        self.trainer.perform(self.now, effect)

    def run(self, until: Seconds) -> None:
        while self._wakes and min(self._wakes)[0] <= until:
            wake = min(self._wakes)
            self._wakes.remove(wake)
            self.now, job = wake
            self.trainer.on_wake(self.now, job)
        self.now = until

    def trained(self) -> list[tuple[Seconds, int]]:
        return [(pytest.approx(at), a.step) for at, a in self.answers if isinstance(a, Trained)]


def test_steps_take_their_time() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.run(4.9)
    assert bench.trained() == []
    bench.run(5.1)
    assert bench.trained() == [(5.0, 50)]


def test_added_steps_share_one_reply() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.perform(Train(30), at=2.0)
    bench.run(20.0)
    assert bench.trained() == [(8.0, 80)]


def test_halting_reports_the_steps_taken() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.perform(Halt(), at=2.05)
    bench.run(20.0)
    assert bench.trained() == [(2.05, 20)]
    bench.perform(Halt(), at=21.0)
    assert len(bench.answers) == 1, "an idle trainer does not reply"


@pytest.mark.parametrize(("halt_at", "trained"), [(9.0, (0.5, 5)), (0.29, (0.29, 3))])
def test_records_are_applied_during_a_step_which_keeps_the_old_weights(halt_at, trained) -> None:
    bench = Bench()
    bench.perform(OpenShared("open", 2, True), at=0.0)
    bench.perform(Train(5), at=0.0)
    for fragment, at in enumerate((0.22, 0.24)):
        bench.perform(Apply("", fragment, (), 1.0, 0.0, LocalChange.SENT, b""), at=at)
    bench.run(0.25)
    assert [round(at, 3) for at, one in bench.answers if isinstance(one, Shared)] == [0.0, 0.22, 0.24]
    assert (bench.learner.step, bench.trainer.last.step) == (3, 2)
    bench.perform(Halt(), at=halt_at)
    assert bench.trained() == [trained]


def test_an_interleaved_effect_sees_the_current_weights() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.perform(Publish("half"), at=2.55)
    bench.perform(Publish("later"), at=4.0)
    half, later = [answer for _, answer in bench.answers if isinstance(answer, Published)]
    assert half.blob != later.blob
    assert bench.learner.perform(Evaluate("x", (OWN, later.blob))).distances == (0.0, 0.0)  # type: ignore[union-attr]


def test_evaluation_delays_training_in_proportion_to_its_size() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.perform(Evaluate("two", (OWN, OWN)), at=2.0)
    bench.run(20.0)
    assert [at for at, answer in bench.answers if isinstance(answer, Evaluated)] == [pytest.approx(2.2)]
    assert bench.trained() == [(5.2, 50)]


@pytest.mark.parametrize(("examples", "steps"), [(8, 1 / 12), (48, 0.5), (128, 1.0)])
def test_a_small_evaluation_costs_a_third_of_a_step_per_batch(examples: int, steps: float) -> None:
    bench = Bench()
    bench.perform(Train(10), 0.0)
    bench.perform(Evaluate("e", (OWN,), examples_max=examples), 5 * STEP_S)
    bench.run(100.0)
    assert bench.trained() == [((10 + steps) * STEP_S, 10)]


def test_adopting_does_not_stop_training() -> None:
    bench = Bench()
    bench.perform(Train(50), at=0.0)
    bench.perform(Adopt("x", OWN), at=2.0)
    bench.run(20.0)
    assert bench.trained() == [(5.0, 50)]


@pytest.mark.parametrize(
    ("guide", "seconds"),
    [
        (Guide(layers=(0, 4)), 4.0),
        (Guide(layers=(0, 1)), 4.0 * (1 + 3 * 2 / 3) / 4),
        (Guide(layers=(3, 4)), 4.0 * (3 / 3 + 1) / 4),
        (Guide(layers=(0, 1), local=True), 4.0 * 1 / 4),
        (Guide(layers=(2, 4), local=True), 4.0 * (2 / 3 + 2) / 4),
    ],
    ids=["all layers", "the first", "the last", "the first, locally", "the last two, locally"],
)
def test_a_guided_step_takes_its_share_of_the_time(guide: Guide, seconds: float) -> None:
    """The toy has four layers of equal cost: a step of 0.1 s, forty of them."""
    bench = Bench()
    bench.perform(Train(40, 0, guide), at=0.0)
    bench.run(seconds - 0.05)
    assert bench.trained() == []
    bench.run(20.0)
    assert bench.trained() == [(seconds, 40)]
    assert bench.answers[-1][1].seconds == pytest.approx(seconds)  # type: ignore[union-attr]
    bench.perform(Train(10), at=20.0)
    bench.run(30.0)
    assert bench.trained()[-1] == (21.0, 50), "later steps train the whole model"


def test_a_trainer_that_died_takes_no_steps() -> None:
    swarm = SimSwarm(scenario("restart", peers=2))
    host = swarm.hosts[0]
    swarm.world.run(1.0)
    host.lose_trainer("killed", 30.0)
    swarm.world.run(30.0)
    assert host.learner.step == 0
    swarm.world.run(60.0)
    assert host.learner.step > 0


def test_a_computer_that_is_off_does_nothing_more() -> None:
    """The reply to its last effect is still pending when it crashes."""
    swarm, lived = SimSwarm(scenario("restart", peers=2)), []

    def look(host: Host, _: Seconds) -> None:
        lived.append(host.alive)
        if any(isinstance(effect, Sign) for effect in host.effects):
            host.crash()

    swarm.world.observers.append(look)
    swarm.world.run(1.0)
    assert all(lived)
    assert not any(host.alive for host in swarm.hosts)
