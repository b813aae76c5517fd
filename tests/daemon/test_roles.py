"""Roles and advice, on whole daemons in virtual time."""

import asyncio

import pytest

from lab.whole.computers import World, simulated
from lab.whole.loop import HERE
from lab.whole.worker import Worker
from p2ptrain.control.api import SetCommand
from p2ptrain.daemon import daemon
from p2ptrain.daemon.control_server import DaemonCommands
from p2ptrain.daemon.public.credit import CreditService
from p2ptrain.daemon.public.owners import ensure_succession
from p2ptrain.daemon.training import roles
from p2ptrain.home.kept import copies as kept_copies
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.strategies.gossip.averaging import Averaging
from p2ptrain.trainer.process.messages import Crashed, TrainerInfo
from tests.helpers import first_of


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Run a story about a founder and a member. Each computer gets its daemon's `commands`."""

    def commands(*arguments):
        HERE.get().host.commands = made = DaemonCommands(*arguments)
        return made

    async def found(story, strategy):
        await world.found(Manifest(name="roles", task="toy", strategy=strategy, steps=2**40))
        await story(*world.computers)
        for one in world.up:
            await one.stop()

    def run(story, strategy="gossip"):
        with simulated(world):
            world.loop.run_until_complete(found(story, strategy))
        assert world.loop.failures == []

    world = World(1, 2, tmp_path)
    monkeypatch.setattr(daemon, "DaemonCommands", commands)
    return run


async def command(computer, name, *arguments):
    async def call():
        return getattr(computer.commands, name)(*arguments)

    return await computer.process.run(call())


async def status_after(seconds, computer):
    await asyncio.sleep(seconds)
    return await command(computer, "status")


def test_a_slow_computer_evaluates_until_its_user_says_otherwise(play):
    async def story(fast, slow):
        slow.step_s = 10 * fast.step_s
        before, after = await status_after(300, fast), await status_after(60, fast)
        assert (after.node.step - before.node.step) * fast.step_s > 0.6 * 60
        status = await command(slow, "status")
        assert (after.role.name, status.role.name, status.role.advice) == ("trainer", "evaluator", "")
        assert after.node.peers[0].best_loss == pytest.approx(after.node.best_loss, rel=0.1)
        await command(slow, "set", SetCommand("role", "trainer"))
        assert (await status_after(0.5, slow)).node.state == "starting"
        assert (await status_after(120, slow)).node.step > status.node.step

    play(story, "federated")


@pytest.mark.thorough
def test_a_slow_computer_with_other_data_keeps_training(play):
    async def story(fast, slow):
        slow.step_s = 10 * fast.step_s
        await asyncio.sleep(5)
        for one in (fast, slow):
            one.process.children[0]._say(TrainerInfo((), data=f"{one.name}: 9 examples"))
        assert (await status_after(300, slow)).role.name == "light"

    play(story, "federated")


def test_a_computer_without_enough_memory_keeps_weights_and_relays(play, monkeypatch):
    begin, full = Worker._begin, ["pc1"]

    def begin_if_it_fits(worker):
        if worker.process.host.name not in full:
            return begin(worker)
        worker._say(Crashed("out of memory", lacks_memory=True))
        return worker.end(1)

    async def story(founder, small):
        ensure_succession(founder.folder)
        await command(founder, "reload")
        status = await status_after(100, small)
        assert (status.role.name, status.node.state, status.trainer_pid) == ("relay", "serving", None)
        assert "to train here" in status.role.advice
        assert not (await command(founder, "status")).node.peers[0].trains
        assert (small.folder.kept / kept_copies(small.folder)[0].offer.blob).exists()
        full.clear()
        await command(small, "set", SetCommand("limits.duty", "90%"))
        status = await status_after(60, small)
        assert (status.role.name, status.role.advice) == ("trainer", "")
        assert status.credit.taken_in

    monkeypatch.setattr(Worker, "_begin", begin_if_it_fits)
    play(story)


@pytest.mark.parametrize("code", ["no_device", "crashed"])
def test_the_others_see_why_a_trainer_fails_whatever_its_words(play, monkeypatch, code):
    begin = Worker._begin

    def fail_on_one(worker):
        if worker.process.host.name != "pc1":
            return begin(worker)
        worker._say(Crashed("the table has no column `memory`", code=code))
        return worker.end(1)

    async def story(founder, _):
        assert (await status_after(60, founder)).account.members[1].state == code

    monkeypatch.setattr(Worker, "_begin", fail_on_one)
    play(story)


@pytest.mark.parametrize("peer", first_of(["rejects", "is old", "accepts"], 2))
def test_only_a_member_whose_work_goes_unused_gets_advice(play, monkeypatch, peer):
    async def story(founder, member):
        assert (await status_after(50, member)).role.advice == ""
        assert ("thank you" in (await status_after(110, member)).role.advice) == (peer == "rejects")
        await founder.stop()
        assert (await status_after(20, member)).role.advice == ""

    monkeypatch.setattr(roles, "IGNORED_S", 90.0)
    if peer != "accepts":
        monkeypatch.setattr(Averaging, "accepts", lambda *_: False)
        monkeypatch.setattr(Averaging, "moves_all", lambda *_: False)
    if peer == "is old":
        monkeypatch.setattr(CreditService, "gives_receipts", lambda *_: False)
    play(story)
