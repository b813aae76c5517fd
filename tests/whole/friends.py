"""Friends with their own files, as whole daemons. The toy stands in for a model whose head is solved.

A toy summary is its author's name, and a toy head is the list of the summaries in it.
"""

import asyncio
import json
from pathlib import Path
from random import Random
from unittest.mock import patch

from msgspec.structs import replace

from lab.whole import public_swarm
from lab.whole.loop import HERE
from lab.whole.worker import _Blobs, _Learner
from p2ptrain.home import result as home_result
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.summaries import FOLDER
from p2ptrain.protocol.types import SOLVED, hash_blob
from p2ptrain.sim.toy import random_point
from p2ptrain.trainer import swarm_files
from tests.whole.fortnight import named

SCHEMA = b"{}"
OWN_FILES = {"schema": swarm_files.reference_of([SCHEMA])}
TUNED = OWN_FILES | {"classes": "cats\ndogs", "model": "toy", "head": "solved"}
FROZEN = TUNED | {"freeze": True}

PRETRAINED_ACCURACY = 0.6


class Friends:
    """A swarm of friends, who are known by their names.

    pictures: what a friend's summary says, if not just its name.
    passes: who has read its pictures, and with which weights.
    tuned_accuracy: of any head on fine-tuned weights.
    """

    def __init__(self, swarm):
        self.swarm = swarm
        self.computers = {}
        self.pictures = {}
        self.passes = []
        self.tuned_accuracy = 0.7
        self._heads = {}

    def __getitem__(self, name):
        return self.computers[name]

    # -- the story ---------------------------------------------------------------------------------------

    async def found(self, settings, *, has_server=False, task="pictures", steps=0):
        """Start `ann` as the founder, and a `server` that may admit members while she is away."""
        swarm = self.swarm
        ann = self.computers["ann"] = named(swarm.founder, "ann")
        self.invite = await swarm.found(None, 2.0, task=task, task_config=settings, steps=steps)
        swarm_files.SwarmFileStore(ann.folder.files).put([SCHEMA])
        if has_server:
            server = await self.join("server", trains=False)
            grant = ann.folder.root().delegate(server.peer, wall_clock())
            await self.decide(lambda state: state.delegate(grant))
            await asyncio.sleep(5)
            ours = replace(self.invite.entry_points[0], peer=server.peer, host=server.ip)
            port = server.daemon._network.transport.port
            self.invite = replace(self.invite, entry_points=(replace(ours, port=port),))

    async def join(self, name, **kind):
        self.computers[name] = named(self.swarm.computer(**kind), name)
        return await self.swarm.enter(self.invite, self[name])

    async def decide(self, change):
        await self.swarm.command(self["ann"], lambda folder: folder.decide(change))

    async def wait(self, seconds):
        """Let time pass, and start the daemons again that have stopped for that, as `start` does."""
        for _ in range(int(seconds)):
            await asyncio.sleep(1)
            for one in self.computers.values():
                if not one.up and one.daemon.has_new_goal:
                    one.start()

    async def until(self, holds, most_s=600):
        for _ in range(most_s):
            await self.wait(1)
            if holds():
                return
        raise AssertionError({name: self.view(name) for name, one in self.computers.items() if one.up})

    async def finish(self, *names, most_s=600):
        await self.until(
            lambda: all(self[one].up and self.view(one).state == "finished" for one in names), most_s
        )

    async def visit(self, name, most_s=600):
        """Come, and leave as soon as `status` says that the run has finished."""
        if name not in self.computers:
            await self.join(name)
        elif not self[name].up:
            self[name].start()
        await self.finish(name, most_s=most_s)
        await self[name].stop()

    # -- what they have ----------------------------------------------------------------------------------

    def view(self, name):
        return self[name].node.view(self.swarm.world.loop.time())

    async def warnings(self, name):
        async def inside():
            return " ".join(self[name].daemon._reporter.status().warnings)

        return await self[name].process.run(inside())

    def result(self, name):
        """Return the summaries in the head that `export` takes, and the tuned weights below it or None."""
        folder = self[name].folder
        return self._heads[_Blobs(folder.blobs)[home_result.read(folder).result.kept.offer.blob]]

    def head(self, name):
        return self.result(name)[0]

    def stored(self, name):
        """Return what the summaries on a computer's disk say."""
        return sorted(
            json.loads(one.read_bytes())[0] for one in (self[name].folder.path / FOLDER).glob("?" * 64)
        )

    # -- the trainer -------------------------------------------------------------------------------------

    def _own_pictures(self):
        name = HERE.get().host._config.name
        return self.pictures.get(name, name)

    def ready(self, ready):
        return replace(ready, own_data=self._own_pictures()[:32], epoch_steps=10)

    def perform(self, learner, effect, usual):
        folder = learner._files.folder.with_name(FOLDER)
        match effect:
            case effects.Summarise():
                self.passes.append((self._own_pictures(), effect.weights))
                content = json.dumps([self._own_pictures(), effect.weights]).encode()
                (folder / hash_blob(content)).write_bytes(content)
                return inputs.Summarised(effect.tag, Piece(hash_blob(content), len(content)), 100)
            case effects.Solve():
                return self._solve(learner, effect, folder)
            case effects.Evaluate() if effect.refs == (SOLVED,):
                is_tuned = self._heads[learner._find(SOLVED)][1] is not None
                accuracy = self.tuned_accuracy if is_tuned else PRETRAINED_ACCURACY
                return replace(usual(learner, effect), accuracies=(accuracy,))
        return usual(learner, effect)

    def _solve(self, learner, effect, folder: Path):
        try:
            summaries = {blob: json.loads((folder / blob).read_bytes()) for blob in effect.summaries}
        except FileNotFoundError:
            return inputs.LearnFailed(effect.tag, "a summary is missing")
        assert all(weights == effect.weights for _, weights in summaries.values())
        refused = {blob: "is nonsense" for blob, (text, _) in summaries.items() if text == "nonsense"}
        head = sorted(text for blob, (text, _) in summaries.items() if blob not in refused), effect.weights
        vector = random_point(Random(repr(head)))
        self._heads[vector] = head
        learner.put(effect.out, vector)
        return inputs.Solved(effect.tag, tuple(refused.items()))


async def inside(computer, work):
    async def run():
        return work(computer.daemon)

    return await computer.process.run(run())


def check(story, kind=Friends, **how):
    """Play a story of `Friends`, in which no daemon may fail."""
    perform, ready = _Learner.perform, _Learner.ready

    async def with_friends(swarm):
        friends = kind(swarm)
        with (
            patch.object(
                _Learner, "perform", lambda learner, effect: friends.perform(learner, effect, perform)
            ),
            patch.object(_Learner, "ready", lambda learner: friends.ready(ready(learner))),
        ):
            await story(friends)

    public_swarm.check(with_friends, **how)
