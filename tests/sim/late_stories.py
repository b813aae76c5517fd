"""Members sleep, or lose their line, in the last 5 % of a run. Once they meet again, all have one result.

The model is a toy, so that a seed is cheap. `python -m tests.sim.late_stories FIRST LAST [STRATEGY ...]`
tells the stories of more seeds, under every strategy unless some are named.
"""

import sys
from functools import partial
from random import Random

from msgspec.structs import replace

from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import names
from p2ptrain.protocol.effects import REOPENED, Evaluate, Split
from p2ptrain.protocol.inputs import Briefed, PeerDown, Started, TrainerLost
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.scenario import Scenario, toy_learner
from tests.sim.friends import OWN_FILES, Friend

STEPS = 200
TOKENS = {"batch_size": 4, "context": 8}

MEETING_S = 600.0
"""The most that members take to agree once their lines are back."""

MISHAPS = "sleep", "cut"
AUDIENCES = "unknown", "invited", "public"


def result_of(host):
    offer = host.node.context.result.settled_offer
    return host.learner._find(offer.blob if offer else OWN)


class LateStory(SimSwarm):
    """The first member is the founder, unless the `audience` is `unknown`: then none is trusted."""

    def __init__(self, strategy, seed, members, audience, *, has_own_files=False, counts_tokens=False):
        manifest = Manifest(name="late", task="toy", strategy=strategy, steps=STEPS, seed=seed)
        if strategy == "diloco":
            manifest = replace(manifest, strategy_config={"fragments": 2})
        if counts_tokens:
            tokens = 32 * STEPS * members
            manifest = replace(manifest, task="text", task_config=TOKENS, steps=0, tokens=tokens)
        with_files = replace(manifest, task_config=manifest.task_config | OWN_FILES | {"data": "own"})
        has_own_files &= with_files.learns_from_all  # otherwise each member is meant to keep its own model
        manifest = with_files if has_own_files else manifest
        scenario = Scenario(manifest=manifest, peers=members, seed=seed)
        super().__init__(
            scenario, partial(Friend if has_own_files else partial(toy_learner, scenario), blobs={})
        )
        self._limit_s = 5000
        self.manifest, self.audience = manifest, audience
        self.told = [f"{strategy}, seed {seed}: {members} {audience}, {has_own_files=}, {counts_tokens=}"]
        self._resting = set()
        self.world.observers.append(self._do_as_a_daemon)

    def _do_as_a_daemon(self, host, now):
        """Say who is trusted, unload a trainer that is not needed, and load it again when it is."""
        if isinstance(host.event, Started):
            self._resting.discard(host)
            if self.audience != "unknown":
                host.feed(Briefed((self.hosts[0].peer,), is_private=self.audience == "invited"))
        elif host in self._resting and REOPENED in host.effects:
            self._resting.remove(host)
            host.lose_trainer("loaded again", 5.0)
        elif host not in self._resting and host.node.trainer_lifetime.can_stop(now):
            self._resting.add(host)
            host.feed(TrainerLost("unloaded to free its memory", 0.0))

    def wait(self, seconds):
        self.world.run(self.world.now + seconds)

    def run_to(self, share):
        """Run until so much of the goal is done."""
        goal = share * STEPS * len(self.hosts)

        def is_there():
            return sum(host.learner.step for host in self.hosts) >= goal or self.has_finished()

        self.world.run(0)
        assert self.world.run_until(is_there, 5000, every=0.1), self.told

    def cut(self, hosts, seconds):
        self.told.append(f"{self.world.now:.1f} s: {[one.number for one in hosts]} away for {seconds:.0f} s")
        self.world.cut_off(host.peer for host in hosts)
        self.wait(seconds)
        self.world.cut_off(())

    def sleep(self, hosts, seconds):
        """A sleeper handles nothing, and wakes to find its connections closed."""
        for host in hosts:
            host._feeding = True
        self.cut(hosts, seconds)
        for host in hosts:
            host.inbox.extend(PeerDown(other.peer, "closed") for other in self.hosts if other is not host)
            host._feeding = False
            host.feed(host.inbox.popleft())

    def results(self):
        return {result_of(host) for host in self.honest}

    def is_agreed(self):
        is_tested = all(host.node.context.result.test for host in self.honest)
        return self.has_finished() and is_tested and len(self.results()) == 1

    def meet(self):
        """Return whether all end with one result, and keep it. Each must show the score of those weights."""
        assert self.finish(), self.told
        if not self.world.run_until(self.is_agreed, self.world.now + MEETING_S, every=1.0):
            return False
        agreed = self.results()
        self.wait(20)
        assert self.results() == agreed, self.told
        for host in self.honest:
            offer, view = host.node.context.result.settled_offer, host.node.view(self.world.now)
            tested = host.learner.perform(Evaluate("", (offer.blob if offer else OWN,), Split.TEST))
            assert (view.state, view.test_loss) == (State.FINISHED, tested.losses[0]), self.told
        return True

    def count(self, note):
        return sum(host.note_counts.get(note, 0) for host in self.hosts)


def tell(strategy, seed, mishap):
    """Return a seed's story, up to the moment when the last line is back."""
    rng = Random(f"{strategy} {mishap} {seed}")
    story = LateStory(
        strategy,
        seed,
        rng.choice([2, 2, 3, 4]),
        rng.choice(AUDIENCES),
        has_own_files=rng.random() < 0.3,
        counts_tokens=strategy in ("diloco", "gossip") and rng.random() < 0.4,
    )
    story.run_to(rng.uniform(0.95, 1.0))
    for _ in range(rng.choice([1, 1, 2])):
        story.wait(rng.choice([0, 0, rng.uniform(0, 3)]))  # perhaps into the choice of the result
        away = rng.sample(story.hosts, rng.randint(1, len(story.hosts) // 2))
        getattr(story, mishap)(away, rng.choice([5, 30, 100, 100, 130]) * rng.uniform(0.8, 1.2))
    return story


def main(first, last, *strategies):
    """Print each story that fails, and in how many a settled member has had to look at another result."""
    failed = 0
    for strategy in strategies or names():
        for mishap in MISHAPS:
            agreed = looked = 0
            for seed in range(int(first), int(last) + 1):
                try:
                    story = tell(strategy, seed, mishap)
                    assert story.meet(), story.told
                except AssertionError as error:
                    failed += 1
                    sys.stdout.write(f"{mishap}, seed {seed}: {error}\n")
                else:
                    agreed += 1
                    looked += story.count(REOPENED.event) > 0
            sys.stdout.write(
                f"{strategy}, {mishap}: one result in {agreed}, after a second look in {looked}\n"
            )
            sys.stdout.flush()
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
