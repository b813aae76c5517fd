"""Seeded stories in which a swarm under `diloco` could get two histories; they check its invariants 7 to 9.

Friends join during the founder's first upload, the loss may be flat, and some are cut off for a while.
`python -m tests.sim.history_stories FIRST LAST` tells the stories of more seeds.
"""

import sys
from random import Random

from msgspec.structs import replace

from lab.days.learner import RANDOM_LOSS, STEP_TOKENS, Learner, Model
from lab.days.run import Run, Settings, world_of
from lab.days.schedules import HOUR
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.history.offers import UNDO_MAX
from tests.sim.days import count, view
from tests.sim.timetable import online

PARAMETERS = 20e6
STEP_S = 3.0

UNITING_S = 300.0
"""A cycle takes about 50 s here, and a snapshot 15."""

SETTLING_STEPS = 10


class NoisyLearner(Learner):
    """A few steps away from the shared weights, its local ones have a loss that is higher by `noise`."""

    noise = 0.0
    _replaced_at = 0
    _is_copy_noisy = False

    def perform(self, effect):
        reply = super().perform(effect)
        is_noisy = self.step - self._replaced_at > SETTLING_STEPS
        if isinstance(reply, inputs.Shared) and getattr(effect, "snapshot", None):
            self._replaced_at = self.step
        elif isinstance(effect, effects.Combine) or isinstance(reply, inputs.Combined):
            self._is_copy_noisy = is_noisy and isinstance(effect, effects.Combine)
        elif isinstance(reply, inputs.Evaluated):
            noisy = [is_noisy if ref == OWN else self._is_copy_noisy and len(ref) < 64 for ref in effect.refs]
            losses = [loss * (1 + self.noise * one) for loss, one in zip(reply.losses, noisy, strict=True)]
            return replace(reply, losses=tuple(losses))
        return reply


class HistoryStory(Run):
    """`joins` are the seconds at which the friends come."""

    def __init__(self, seed, joins, *, server=100.0, is_flat=True, steps=400):
        self._is_flat = is_flat
        visits = [online(number, hours=(at / HOUR, 3)) for number, at in enumerate([0, *joins])]
        tokens = STEP_TOKENS * steps * len(visits)
        model = {"parameters": PARAMETERS, "step_s": (STEP_S,), "tokens": tokens}
        super().__init__(Settings(",".join(visits), server=server, seed=seed, **model))
        self.told = [f"seed {seed}, joins {joins}, server {server}, flat {is_flat}"]
        self._delivered_at = {}
        self.world.observers.append(self._check_delivery)

    def make_world(self, members):
        model = Model(int(PARAMETERS), self.settings.fragments, self.settings.seed)
        if self._is_flat:
            model.loss = lambda batches: 3.5 if batches else RANDOM_LOSS
        return world_of(self.settings, self.manifest, members, lambda number: NoisyLearner(model, number))

    # -- what happens ----------------------------------------------------------------------------------

    def wait(self, seconds):
        self.world.run(self.world.now + seconds)

    def hide_founder(self, seconds):
        """Friends need so long to find a way through the founder's router. The server has one."""
        world, founder = self.world, self.members[0].peer
        friends = [host.peer for host in self.members[1:]]
        usual = world._is_cut

        def is_cut(one, other):
            is_pair = founder in (one, other) and (one in friends or other in friends)
            return (is_pair and world.now < seconds) or usual(one, other)

        world._is_cut = is_cut
        self.told.append(f"founder hidden for {seconds:.0f} s")

    def part(self, hosts, seconds):
        self.told.append(f"{self.world.now:.0f} s: {[one.number for one in hosts]} apart for {seconds:.0f} s")
        self.world.set_apart([one.peer for one in hosts])
        self.wait(seconds)
        self.world.set_apart([])
        for one in hosts:  # their next dial could be minutes off
            for other in self.world.honest:
                if other is not one:
                    self.world.connect(one, other.peer)

    # -- what must hold --------------------------------------------------------------------------------

    def _check_delivery(self, host, now):
        shared_state = host.node.context.shared_state
        if shared_state.delivered_at == self._delivered_at.get(host):
            return
        self._delivered_at[host] = shared_state.delivered_at
        if shared_state.reached_server and self.world.reaches(host.peer, self.server.peer):
            ours, theirs = (engine_of(one).member for one in (host, self.server))
            fork = ours.label.fork(theirs.label)
            latest = min(ours.label.position.round, theirs.label.position.round)
            said = f"{now:.0f} s: member {host.number} says that its work has reached the server"
            assert latest - (fork.round if fork else 0) <= UNDO_MAX, (*self.told, said)

    def has_one_history(self):
        """Return whether all are in one leader's rounds, or have ended."""
        states = [engine_of(host) for host in self.world.honest]
        if not all(states):
            return False
        records = [one.following.record for one in states if not one.member.has_ended]
        are_whole = all(one and len(one.members) == len(self.members) for one in records)
        return are_whole and len({one.term for one in records}) <= 1

    def check_united(self):
        assert self.world.run_until(self.has_one_history, self.world.now + UNITING_S, every=2), self.told

        def is_quiet():
            return not any(host.node.context.shared_state.is_split for host in self.world.honest)

        assert self.world.run_until(is_quiet, self.world.now + 40), self.told  # the next record tells all

    def check_the_end(self):
        def have_finished():
            return all(view(host).state == "finished" for host in self.members)

        assert self.world.run_until(have_finished, 3 * HOUR, every=10), self.told
        assert len({host.learner.own.tobytes() for host in self.members}) == 1, self.told
        assert len({view(host).reason for host in self.members}) == 1, self.told
        assert not any(count(host, "probation_began") for host in self.members), self.told


def tell(seed):
    rng = Random(seed)
    joins = sorted(round(rng.uniform(1, 40)) for _ in range(rng.randint(1, 5)))
    story = HistoryStory(seed, joins, server=rng.choice([100.0, 100.0, 0.0]), is_flat=rng.random() < 0.7)
    for host in story.members[1:]:
        host.learner.noise = rng.choice([0.0, 0.035])
    if story.server:
        story.hide_founder(rng.uniform(0, 70))
    if rng.random() < 0.5:
        story.wait(rng.uniform(0, 100))
        hosts = list(story.world.hosts.values())
        story.part(rng.sample(hosts, rng.randint(1, len(hosts) - 1)), rng.uniform(60, 400))
        story.wait(max(0.0, 100 - story.world.now))
        story.check_united()
    else:
        story.wait(100)
        story.check_united()
        assert not any(count(host, "refused_snapshot") for host in story.world.honest), story.told
        assert max(view(host).lost_steps for host in story.members) < 20, story.told
    story.check_the_end()
    return story


def main(first, last):
    failed = 0
    for seed in range(int(first), int(last) + 1):
        try:
            tell(seed)
        except AssertionError as error:
            failed += 1
            sys.stdout.write(f"line {sys.exc_info()[2].tb_next.tb_lineno}: {error}\n")
    sys.stdout.write(f"seeds {first} to {last}: {failed} failed\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
