"""A member whose updates do not arrive is told so, and so is the founder. Sound members are not."""

import asyncio
import re
from unittest.mock import patch

import click

from lab.whole.loop import HERE
from lab.whole.public_swarm import play
from p2ptrain.cli.commands.peers import _rows
from p2ptrain.cli.commands.status import format_status
from p2ptrain.display import run_status
from p2ptrain.net.blobs.pull import Puller
from p2ptrain.protocol.errors import UnreachableError
from tests.whole import fortnight


async def status_of(computer):
    async def inside():
        return computer.daemon._reporter.status()

    return await computer.process.run(inside())


def unable_to_send(sender):
    pull = Puller.pull

    async def failing(puller, sources, *rest):
        others = [one for one in sources if one != sender.peer]
        if not others and HERE.get().host is not sender:
            raise UnreachableError("the piece did not arrive in time")
        await pull(puller, others, *rest)

    return patch.object(Puller, "pull", failing)


def warnings_of(status):
    return [one.text for one in run_status.warnings(status)]


async def story(swarm):
    founder, _, invite = await fortnight.found(swarm, strategy_config={"fragments": 8, "interval": 8})
    friends = [
        await swarm.enter(invite, fortnight.named(swarm.computer(), name)) for name in ("ann", "bob", "cem")
    ]
    await asyncio.sleep(420)
    sound = [await status_of(one) for one in (founder, *friends)]
    with unable_to_send(friends[-1]):
        await asyncio.sleep(420)
        troubled = [await status_of(one) for one in (founder, *friends)]
    return sound, troubled


def test_a_member_and_the_founder_see_lost_work():
    (sound, (founder, ann, _, cem)), errors = play(story)
    assert errors == []
    for status in sound:
        assert status.account.kept_percent >= 85
        assert f"{status.account.kept_percent} % of it" in click.unstyle(format_status(status))
        assert warnings_of(status) == []

    assert cem.account.kept_percent < 70
    assert any("of this computer's work reaches the model, because" in one for one in warnings_of(cem))
    (told,) = warnings_of(founder)
    assert re.search(r"of cem \(\w+\).s work reaches the model: its updates arrive too late", told)
    assert warnings_of(ann) == []
    kept = {row["MEMBER"].split()[0]: row["WORK KEPT"] for row in _rows(founder, verbose=False)}
    assert "too late" in kept["cem"]
    assert int(kept["bob"].removesuffix(" %")) >= 85
