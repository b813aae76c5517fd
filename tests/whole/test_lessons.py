"""Friends combine their adapters, whenever each of them comes. Whole daemons, with a toy for the model.

Each of the toy's weights says what share of one friend's answers is right. Steps on a friend's chats raise
its own and lower the others'. A combination keeps `kept` of what each summary knows of its author's chats.
"""

import json
from random import Random

import pytest
from msgspec.structs import replace

from lab.whole.loop import HERE
from lab.whole.worker import _Blobs
from p2ptrain.control.api import PauseCommand
from p2ptrain.coordination import chat_steps
from p2ptrain.home import result, summaries
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.summaries import FOLDER
from p2ptrain.protocol.types import OWN, hash_blob
from p2ptrain.sim.toy import SIZE
from p2ptrain.trainer import swarm_files
from tests.whole.friends import OWN_FILES, Friends, inside
from tests.whole.friends import check as check_friends

NAMES = ["ann", "bob", "cem"]
CHATS = OWN_FILES | {"model": "toy", "lora": 8, "combine": True, "memorise": True}

LEARNING, FORGETTING = 0.03, 0.02
"""In one step."""


class Pupils(Friends):
    """epochs: the steps of each one's pass. rounds: each one's steps in round 0 and in round 1."""

    def __init__(self, swarm):
        super().__init__(swarm)
        self.kept = 1.0
        self.learning = LEARNING
        self.epochs = dict.fromkeys(NAMES, 20)
        self.rounds = {name: [0, 0] for name in NAMES}
        self.diverges_at = None

    async def begin(self, **how):
        await self.found(CHATS, task="text", **how)

    def knows(self, name):
        """Return the share of each friend's answers that the export of one gets right."""
        folder = self[name].folder
        return _Blobs(folder.blobs)[result.read(folder).result.kept.offer.blob][: len(NAMES)]

    def lessons(self, name):
        return sum(author == name for author, _ in self.passes)

    def ready(self, ready):
        epoch = self.epochs[HERE.get().host._config.name]
        small = {"is_memorised": True, "late_examples": 8} if epoch < 1000 else {}
        return replace(super().ready(ready), epoch_steps=epoch, **small)

    def perform(self, learner, effect, usual):
        name = HERE.get().host._config.name
        me, folder = NAMES.index(name), learner._files.folder.with_name(FOLDER)
        match effect:
            case effects.Train():
                before, trained = learner.weights(), usual(learner, effect)
                after = [one * (1 - FORGETTING) ** effect.steps for one in before]
                after[me] = min(1.0, before[me] + self.learning * effect.steps)
                if self.diverges_at is not None and trained.step >= self.diverges_at:
                    after[me], self.diverges_at = float("nan"), None
                learner.put(None, tuple(after))
                self.rounds[name][effect.round] += effect.steps
                return trained
            case effects.Evaluate():
                (ref,) = effect.refs
                right = (learner.weights() if ref == OWN else learner._find(ref))[me]
                right *= 0.5 if effect.split is effects.Split.LATE else 1
                return inputs.Evaluated(
                    effect.tag, (1 - right,), (0.01,), (0.9,), (0.0,), 8, answers=(right,)
                )
            case effects.Summarise():
                self.passes.append((name, None))
                content = json.dumps([me, learner.weights()[me], len(self.passes)]).encode()
                (folder / hash_blob(content)).write_bytes(content)
                return inputs.Summarised(effect.tag, Piece(hash_blob(content), len(content)), 80)
            case effects.Solve():
                known = [0.0] * SIZE
                for blob in effect.summaries:
                    if not (folder / blob).exists():
                        return inputs.LearnFailed(effect.tag, "a summary is missing")
                    author, right, number = json.loads((folder / blob).read_bytes())
                    known[author] = right * (self.kept if effect.summaries[1:] else 1) * (1 - 1e-9 * number)
                learner.put(effect.out, tuple(known))
                return inputs.Solved(effect.tag)
        return usual(learner, effect)


def check(story):
    check_friends(story, Pupils)


def about(*shares):
    return pytest.approx(shares, abs=0.01)


def test_a_small_file_is_learnt_whole_and_a_restart_changes_nothing():
    async def story(friends):
        await friends.begin()
        await friends.finish("ann")
        view = friends.view("ann")
        assert friends.rounds["ann"] == [60, 20]  # three passes without the held-out chats, and one with
        assert (view.accuracy, view.chats.unseen.answers) == about(1, 0.5)
        assert view.reason == "the model has learnt your chats"
        before = friends.knows("ann")
        await friends["ann"].stop()
        await friends.visit("ann")
        assert (friends.knows("ann"), friends.lessons("ann")) == (before, 1)
        assert (friends.view("ann").step, friends.view("ann").chats) == (80, view.chats)

    check(story)


def test_answers_that_never_come_right_end_at_the_limit():
    async def story(friends):
        friends.learning = 0.001
        await friends.begin()
        await friends.until(lambda: friends.view("ann").steps == 400)
        await friends.finish("ann")
        assert (friends.view("ann").step, friends.view("ann").reason) == (400, "all steps done")

    check(story)


def test_friends_who_never_meet_end_with_all_their_answers_and_each_file_sets_its_own_length():
    async def story(friends):
        friends.epochs["bob"] = 1000
        await friends.begin(has_server=True)
        for name in ("ann", "bob", "cem", "ann", "bob"):
            await friends.visit(name, most_s=3000)
        assert friends.knows("ann") == friends.knows("bob") == friends.knows("cem") == about(1, 1, 1)
        assert [friends.view(one).step for one in NAMES] == [80, 3000, 80]

    check(story)


def test_new_chats_are_learnt_without_forgetting_a_friend_who_is_away():
    async def story(friends):
        await friends.begin()
        await friends.join("bob")
        await friends.finish("ann", "bob")
        await friends["bob"].stop()
        await friends["ann"].stop()
        friends.pictures["ann"] = "ann's new"
        await friends.visit("ann")
        assert (friends.knows("ann"), friends.lessons("ann")) == (about(1, 1, 0), 2)

    check(story)


@pytest.mark.parametrize(("kept", "lessons"), [(0.95, 1), (0.5, 1 + chat_steps.REPAIRS_MAX)])
def test_friends_who_are_together_repair_spoilt_answers_a_few_times_and_finish_once(kept, lessons):
    async def story(friends):
        friends.kept = kept
        await friends.begin()
        await friends.join("bob")
        await friends.finish("ann")
        assert friends.knows("ann") == friends.knows("bob")
        await friends.wait(200)
        assert [friends.lessons("ann"), friends.lessons("bob")] == [lessons] * 2
        assert friends["ann"].daemon._notes.counts["finished"] == 1
        assert friends.view("ann").overall == friends.view("bob").overall

    check(story)


def test_a_member_repairs_only_once_against_a_friend_who_is_away():
    async def story(friends):
        friends.kept = 0.5
        await friends.begin(has_server=True)
        for name in ("ann", "bob", "bob"):
            await friends.visit(name)
        assert friends.lessons("bob") == 2

    check(story)


def test_the_founders_steps_are_taken_exactly_and_more_can_be_added():
    async def story(friends):
        await friends.begin(steps=130)
        await friends.finish("ann")
        assert friends.view("ann").step == 130
        await friends.decide(lambda state: replace(state, aim=(200, None)))
        await friends.until(lambda: friends["ann"].up and friends.lessons("ann") == 2)
        await friends.finish("ann")
        assert friends.view("ann").step == 200

    check(story)


def test_a_lesson_that_diverges_begins_again():
    async def story(friends):
        friends.diverges_at = 30
        await friends.begin()
        await friends.finish("ann")
        assert friends.knows("ann") == about(1, 0, 0)
        assert friends["ann"].daemon._notes.counts["diverged"] == 1

    check(story)


def test_a_withdrawn_adapter_leaves_the_model():
    async def story(friends):
        await friends.begin()
        await friends.join("bob")
        await friends.finish("ann", "bob")
        summaries.set_withdrawn(friends["bob"].folder, True)
        await friends.wait(30)
        await friends.finish("ann", "bob")
        assert friends.knows("ann") == friends.knows("bob") == about(1, 0, 0)

    check(story)


@pytest.mark.parametrize("revision", ["", "0" * 40], ids=["a folder", "the hub"])
def test_a_server_keeps_the_weights_of_a_base_only_if_members_cannot_get_them_elsewhere(revision):
    files = {"config.json": b"the config", "model.safetensors": b"the weights"}
    index = json.dumps({name: swarm_files.reference_of([one]) for name, one in files.items()}).encode()

    async def story(friends):
        base = {"base": swarm_files.reference_of([index]), "revision": revision}
        await friends.found(CHATS | base, task="text", has_server=True)
        for content in (index, *files.values()):
            swarm_files.SwarmFileStore(friends["ann"].folder.files).put([content])
        await friends.finish("ann")
        kept = [one.read_bytes() for one in friends["server"].folder.files.glob("?" * 64)]
        assert (b"the config" in kept, b"the weights" in kept) == (True, not revision)
        assert await friends.warnings("ann") == ""

    check(story)


async def mishap(friends, name, rng):
    computer = friends[name]
    kind = rng.choice(["stop", "power cut", "trainer", "pause"])
    if kind == "stop":
        await computer.stop()
    elif kind == "power cut":
        computer.crash(power=True)
    elif kind == "trainer":
        computer.kill_trainer()
    else:
        await inside(computer, lambda daemon: daemon._enforcer.pause(PauseCommand()))
        await friends.wait(rng.uniform(1, 20))
        await inside(computer, lambda daemon: daemon._enforcer.resume())
    await friends.wait(rng.uniform(1, 10))
    if not computer.up:
        computer.start()


@pytest.mark.parametrize("seed", range(8))
def test_stops_power_cuts_and_pauses_leave_one_model_with_all_answers(seed):
    async def story(friends):
        rng = Random(seed)
        friends.kept = rng.choice([1.0, 0.85])
        await friends.begin()
        for name in NAMES[1:]:
            await friends.join(name)
        for _ in range(5):
            await friends.wait(rng.uniform(1, 8))
            await mishap(friends, rng.choice(NAMES), rng)
        await friends.finish(*NAMES)
        await friends.wait(60)
        await friends.finish(*NAMES)
        assert friends.knows("ann") == friends.knows("bob") == friends.knows("cem")
        assert min(friends.knows("ann")) >= friends.kept * chat_steps.RIGHT - 0.01

    check(story)
