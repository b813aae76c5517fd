"""Friends who train a real `table` model in virtual time, each in a real home folder.

Each story ends by checking the invariants of `node/_ending`.
`python -m tests.sim.stories STRATEGY FIRST LAST` tells the stories of more seeds.
"""

import hashlib
import math
import os
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from itertools import combinations
from pathlib import Path
from random import Random
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import NamedTuple
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from lab.daemon.helpers import p2ptrain
from lab.own_files import write_table
from p2ptrain.home.home import Home
from p2ptrain.home.result import ResultFile
from p2ptrain.home.swarms import OwnData, Swarms, own_identity
from p2ptrain.protocol.inputs import Banned, Briefed, Leaving, Started
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders, loader
from p2ptrain.trainer.weights.blobs import FolderBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints

KINDS = "abcdef"
HEADER = [*KINDS, "kind"]

TOGETHER_S = 20.0
"""Members end together if they stop training within this time, and neither is switched off meanwhile."""


class Circumstances(NamedTuple):
    """is_busy: steps take a millisecond, and everything else takes far longer.

    is_flat: the learning rate is so low that the loss cannot tell weights apart.
    """

    members: int = 3
    steps: int = 400
    is_busy: bool = False
    is_flat: bool = False
    has_same_data: bool = False
    trusts_founder: bool = False
    fragments: int = 32

    @classmethod
    def draw(cls, seed):
        rng = Random(f"circumstances {seed}")
        is_busy, is_flat, has_same_data, trusts_founder = (rng.random() < p for p in (0.4, 0.25, 0.3, 0.5))
        return cls(rng.choice([2, 3, 3]), 120, is_busy, is_flat, has_same_data, trusts_founder, fragments=4)


class SharedFolder(FolderBlobs):
    def share_from(self, blob, source):
        if source._path(blob).exists():
            swarm_files.link(source._path(blob), self._path(blob))


class Friend(TorchLearner):
    """Has two of the six kinds of points, so that training alone forgets the others' kinds.

    With the same data, each has all of them.
    """

    poison = None

    def __init__(self, manifest, number, place):
        self.home = Home(place / f"home-{number}")
        self.file = place / f"{number}.csv"
        with patch("p2ptrain.home.swarms.free_port", int):  # a simulation may open no socket
            self.folder = Swarms(self.home.swarms).create(manifest, own_identity(self.home), number)
        self.folder.save_own_data(OwnData(str(self.file)))
        for file in (place / "files").glob("?" * 64):
            swarm_files.link(file, self.folder.files / file.name)
        self.cfg = table_task.task.configure(manifest.task_config)
        self.record = ResultFile(self.folder)
        self.trained = set()
        self.validations = []
        self._rng = Random(number)
        self._rows = []
        self._kinds = (2 * number, 2 * number + 1)
        if manifest.has_own_data:
            self.add_rows()
        else:
            self.file.write_bytes((place / "all.csv").read_bytes())
        super().__init__(manifest, number)

    def add_rows(self):
        self._rows += points(self._rng, self._kinds, 150)
        self._rng.shuffle(self._rows)
        write_table(self.file, [HEADER, *self._rows])

    def _build(self):
        self.blobs, self._checkpoints = (
            SharedFolder(self.folder.blobs),
            FolderCheckpoints(self.folder.checkpoint),
        )
        folders.set_user_data(str(self.file))
        swarm_files.use(self.folder.files)
        loader.load_cached.cache_clear()
        self.data = {
            split: table_task.data(self.cfg, split).tensors for split in ("train", "validation", "test")
        }
        self.trained |= rows_of(self.data["train"])
        self.validations.append(self.data["validation"])
        return super()._build()

    def export(self, *flags):
        """Return the model that the command writes."""
        out = self.file.with_suffix(".safetensors")
        loader.load_cached.cache_clear()
        done = p2ptrain("--home", self.home.path, "export", "-o", out, *flags)
        assert done.code == 0, done.err
        net = table_task.model(self.cfg).eval()
        net.load_state_dict(load_file(out))
        return net


def hash_of(net):
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in net.state_dict().values())).hexdigest()


def points(rng, kinds, count):
    drawn = (rng.choice(kinds) for _ in range(count))
    return [
        [*(f"{rng.gauss(at == kind, 0.2):.5f}" for at in range(len(KINDS))), KINDS[kind]] for kind in drawn
    ]


def rows_of(examples):
    return set(map(tuple, examples[0].tolist()))


def score(net, examples):
    """Return the loss and the accuracy, by none of the product's code."""
    scores = net(examples[0]).detach()
    return float(cross_entropy(scores, examples[1])), float((scores.argmax(1) == examples[1]).float().mean())


class Story(SimSwarm):
    def __init__(self, strategy, seed, place, **circumstances):
        self.given = given = Circumstances(**circumstances)
        swarm_files.use(place / "files")
        everything = write_table(place / "all.csv", [HEADER, *points(Random(0), range(6), 200)])
        folders.set_user_data(str(everything))
        settings = {"target": "kind", "width": 16, "warmup": 0, "dropout": 0}
        settings |= {"lr": 1e-6 if given.is_flat else 0.01, "data": "same" if given.has_same_data else "own"}
        manifest = Manifest(
            name="story",
            task="table",
            task_config=table_task.task.completed(settings),
            strategy=strategy,
            strategy_config={"fragments": given.fragments} if strategy == "diloco" else {},
            steps=given.steps,
            seed=seed,
        )
        self.rng = Random(seed)
        self.step_s = 80 / given.steps
        scenario = Scenario(manifest=manifest, peers=given.members, seed=seed, step_s=self.step_s)
        if given.is_busy:
            speeds = tuple(self.rng.uniform(0.2, 1) for _ in range(given.members))
            scenario = replace(scenario, step_s=0.001, speeds=speeds, faults=Faults(latency_s=0.3))
        super().__init__(scenario, lambda number: Friend(manifest, number, place))
        self._limit_s = 2000
        self.world.observers.append(self._observe)
        self.told = [f"{strategy}, seed {seed}, {given}"]
        self.ended_at = {}
        self.pairs = 0
        self.banned = []

    def _observe(self, host, now):
        """Do what a daemon does, and note when each member stops training."""
        host.learner.record.update(host.node.context.result)
        if isinstance(host.event, Started) and self.given.trusts_founder:
            host.feed(Briefed((self.hosts[0].peer,)))
        entry = host.node.reports.of(host.peer)
        if isinstance(host.event, Started) and not host.node.context.result.is_final:
            self.ended_at.pop(host, None)
        elif entry and entry.report.message.finished:
            self.ended_at.setdefault(host, now)

    # -- what happens ----------------------------------------------------------------------------------

    def wait(self, seconds):
        self.world.run(self.world.now + seconds)

    def leave(self, host):
        host.feed(Leaving())
        self.wait(3)
        self.switch_off(host)

    def switch_off(self, host):
        """A member that has just ended, or is about to, does not end together with those that stay."""
        if host.node.context.result.is_final and self.world.now - self.ended_at[host] < TOGETHER_S:
            self.ended_at[host] = math.nan
        host.crash()

    def join(self, host):
        host.start()
        for other in self.banned:
            host.feed(Banned(other.peer))

    def lose_power(self, host):
        self.switch_off(host)
        self.wait(2)
        self.join(host)

    def add_data(self, host):
        self.leave(host)
        host.learner.add_rows()
        if host.node.context.result.is_final:  # it ends anew, with other figures
            self.ended_at[host] = math.nan
        self.join(host)

    def ban(self, host):
        self.banned.append(host)
        for other in self.honest:
            other.feed(Banned(host.peer))
        host.crash()

    def draw(self):
        """Let one thing happen. The founder is never banned, and somebody always stays."""
        here = self.honest
        choices = [(self.join, host) for host in self.hosts if not (host.alive or host in self.banned)]
        events = [self.lose_power] if self.given.has_same_data else [self.lose_power, self.add_data]
        choices += [(event, self.rng.choice(here)) for event in events]
        if len(here) > 1:
            choices.append((self.leave, self.rng.choice(here)))
            choices += [(self.ban, self.rng.choice(here[1:]))] * (not self.banned)
        event, host = self.rng.choice(choices)
        self.told.append(f"{self.world.now:.0f} s: {event.__name__} {host.number}")
        event(host)

    def tell(self, events=3):
        """Check a member's export after each event, and every member's at the end."""
        self.world.run(0)
        late = self.hosts[-1]
        if (chance := self.rng.random()) < 0.6:
            late.crash()
        if chance < 0.3:  # while the others' first weights are on their way
            self.wait(self.rng.uniform(0, 6))
            self.join(late)
        for _ in range(events):
            self.wait(self.rng.uniform(8, 25))
            self.draw()
            self.wait(5)
            self.check(self.rng.choice(self.honest))
        assert self.finish(), self.told
        self.check_the_end()

    # -- what must hold --------------------------------------------------------------------------------

    def check_the_end(self):
        """Stop all members as soon as they say `finished`, and start them again."""
        stayed = self.honest
        first = {host: self.outcome(host) for host in stayed}
        for one, other in combinations(stayed, 2):
            if abs(self.ended_at[one] - self.ended_at[other]) < TOGETHER_S:
                assert first[one] == first[other], (self.told, one.number, other.number)
                self.pairs += 1
        for host in stayed:
            host.crash()
        for host in self.rng.sample(stayed, len(stayed)):
            self.join(host)
            self.wait(self.rng.uniform(0, 5))
        assert self.finish(), self.told
        self.wait(10)
        for host in stayed:
            assert self.outcome(host)[:2] == first[host][:2], (self.told, host.number)
            assert not host.note_counts.get("probation_began"), self.told

    def outcome(self, host):
        """Return the hash of a finished member's export, its reason and its overall score."""
        assert host.learner.record.view(0).is_final, self.told
        view = host.node.view(self.world.now)
        overall = view.overall and (view.overall.members, round(view.overall.loss, 5))
        return hash_of(self.check(host)), view.reason, overall

    def check(self, host):
        friend = host.learner
        shown, node = friend.record.view(0), host.node.view(self.world.now)
        where = [*self.told, f"member {host.number} at {self.world.now:.0f} s shows {shown}"]
        for split in ("validation", "test"):
            assert not rows_of(friend.data[split]) & friend.trained, where
        if shown is None:  # it has trained only alone, and shows no figure for the export
            return None
        net = friend.export()
        if shown.loss is not None:
            assert score(net, friend.data["validation"])[0] == about(shown.loss), where
        if shown.is_final:
            assert score(net, friend.data["validation"])[0] == about(node.loss), where
        if node.test_loss is not None:
            assert score(net, friend.data["test"]) == about((node.test_loss, node.test_accuracy)), where
        if shown.overall is not None:
            assert self._overall(host, net, where) == about((shown.overall.loss, shown.overall.accuracy)), (
                where
            )
            assert node.state != "finished" or node.overall == shown.overall, where
        return net

    def _overall(self, host, net, where):
        """Score a model on the data of the members whose verdicts are shown. That may have grown since."""
        context = host.node.context
        found = {host.peer: score(net, host.learner.data["validation"])}
        for peer, verdict in context.result.best.verdicts.items():
            judge = self.world.hosts[peer]
            assert judge not in self.banned, where
            scores = (score(net, one) for one in judge.learner.validations)
            found[peer] = min(scores, key=lambda one: abs(one[0] - verdict.loss))
        weights = [context.scores.weight(peer) for peer in found]
        return tuple(fmean(column, weights) for column in zip(*found.values(), strict=True))


def about(expected):
    return pytest.approx(expected, rel=1e-3, abs=1e-5)


def tell(strategy, seed, place):
    """Tell a seed's story, and return it."""
    story = Story(strategy, seed, place, **Circumstances.draw(seed)._asdict())
    story.tell()
    return story


def main(strategy, first, last):
    """Print each story that fails, and how many pairs of members have ended together."""
    pairs = failed = 0
    for seed in range(int(first), int(last) + 1):
        with TemporaryDirectory() as folder, patch.dict(os.environ):  # each export adds a data folder
            try:
                with redirect_stdout(StringIO()), redirect_stderr(StringIO()):
                    pairs += tell(strategy, seed, Path(folder)).pairs
            except AssertionError as error:
                failed += 1
                line = traceback.extract_tb(error.__traceback__)[-1].line
                sys.stdout.write(f"seed {seed}: {line}: {error}\n")
    sys.stdout.write(f"{strategy}, seeds {first} to {last}: {failed} failed; {pairs} pairs ended together\n")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
