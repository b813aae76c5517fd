"""A founder, a friend and a server go through a whole run. Each scene keeps what their views showed."""

import asyncio
import math
from dataclasses import dataclass
from unittest.mock import patch

import click
from msgspec.structs import replace

from lab.whole.loop import HERE
from lab.whole.public_swarm import play
from lab.whole.worker import _Learner
from p2ptrain.cli.commands.report.command import report
from p2ptrain.control.api import Frame
from p2ptrain.home import snapshots
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.inputs import Evaluated, Trained
from p2ptrain.protocol.manifest import Plan
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.sim.toy import BATCH, toy_loss

CONTEXT = 1024
STEP_TOKENS = BATCH * CONTEXT
STEP_S = 6.0

RUN = {
    "task": "text",
    "task_config": {"batch_size": BATCH, "context": CONTEXT},
    "strategy": "diloco",
    "steps": 0,
    "tokens": 100_000 * STEP_TOKENS,
    "plan": Plan(parameters=8, device="card", step_s=STEP_S / 10, people=2, hours=4),
}
"""The toy stands in for the model. Its steps take ten times as long as planned."""


@dataclass
class Views:
    """What one computer showed, and the truth about it that no view is made from."""

    frame: Frame
    page: str
    report: str
    tokens: int
    samples: int
    loss: float


async def look(computer):
    async def inside():
        status = computer.daemon._reporter.status()
        file = computer.home.path / "report.html"
        command = click.Context(report, info_name="p2ptrain report")
        with command, patch("p2ptrain.cli.commands.report.command.daemon_status", lambda *_: status):
            report.callback.__wrapped__(computer.home, None, str(file), None, None, None, None)
        learner = next((one._learner for one in reversed(computer.process.children)), None)
        engine = engine_of(computer)
        return Views(
            Frame(wall_clock().timestamp(), status),
            computer.daemon._page._site().find("/").body.decode(),
            file.read_text("utf-8"),
            tokens=CONTEXT * engine.member.history.applied.work if engine else 0,
            samples=learner.step * BATCH if learner else 0,
            loss=toy_loss(learner._find("own")) if learner else math.nan,
        )

    return await computer.process.run(inside())


def with_faulty_gpu(computer):
    perform = _Learner.perform

    def faulty(learner, effect):
        reply = perform(learner, effect)
        if HERE.get().host is computer and isinstance(reply, Evaluated):
            return replace(reply, losses=(math.nan,) * len(reply.losses))
        if HERE.get().host is computer and isinstance(reply, Trained):
            return replace(reply, loss=math.nan)
        return reply

    return patch.object(_Learner, "perform", faulty)


def named(computer, name):
    computer._config = replace(computer._config, name=name)
    return computer


async def found(swarm, **changes):
    """Return the founder, a trusted server and an invite."""
    swarm.step_s = swarm.founder.step_s = STEP_S
    founder = named(swarm.founder, "founder")
    invite = await swarm.found(None, **(RUN | changes))
    server = await swarm.enter(invite, named(swarm.computer(trains=False), "server"))

    def delegate(folder):
        folder.decide(lambda state: state.delegate(folder.root().delegate(server.peer, wall_clock())))

    await swarm.command(founder, delegate)
    return founder, server, invite


async def story(swarm):
    """Return the views by scene and computer."""
    scenes = {}

    async def scene(name, after_s):
        await asyncio.sleep(after_s)
        scenes[name] = {one._config.name: await look(one) for one in swarm.world.up}

    founder, server, invite = await found(swarm)
    await asyncio.sleep(420)
    friend = await swarm.enter(invite, named(swarm.computer(), "friend"))
    await scene("joining", 240)
    founder.crash(power=False)
    await scene("alone", 900)
    server.crash(power=False)
    await scene("outage", 420)
    server.start()
    await asyncio.sleep(300)
    friend.crash(power=False)
    await asyncio.sleep(900)
    founder.start()
    await scene("return", 150)
    friend.start()
    await asyncio.sleep(120)
    with with_faulty_gpu(friend):
        await scene("failing", 150)
    await asyncio.sleep(240)
    kept = snapshots.read(server.folder).kept[1]
    order = int(wall_clock().timestamp()), kept.digest
    await swarm.command(founder, lambda it: it.decide(lambda state: replace(state, restore=order)))
    await scene("restore", 240)
    shorter = replace(founder.folder.manifest(), tokens=150 * STEP_TOKENS)
    await swarm.command(
        founder, lambda it: it.decide(lambda state: replace(state, stage=2, manifest=shorter.encode()))
    )
    await asyncio.sleep(20)
    for computer in (server, founder, friend):  # as the commands that run them do
        computer.start()
    await scene("stage", 270)
    await scene("end", 480)
    return scenes


def played():
    """All members have the same data here. The toy's usual bias would raise a lone member's loss."""
    with patch("p2ptrain.sim.toy.BIAS", 0.0):
        scenes, errors = play(story)
    assert errors == []
    return scenes


def latecomer(strategy):
    """Return a frame of the second member of a swarm without a server."""

    async def pair(swarm):
        invite = await swarm.found(None, strategy=strategy)
        await asyncio.sleep(40)
        friend = await swarm.enter(invite)
        await asyncio.sleep(80)
        return (await look(friend)).frame

    frame, errors = play(pair)
    assert errors == []
    return frame
