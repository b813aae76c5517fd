"""A wrong clock is reported while it is wrong, and does no harm once it is corrected."""

import asyncio

import pytest

from lab.whole.public_swarm import DAY_S
from p2ptrain.daemon.public import owners
from p2ptrain.net.trust.certificates import wall_clock
from tests.whole.mishaps import NamedSwarm, meets, tell, until, warnings


@pytest.mark.parametrize(
    ("who", "days", "restarts"),
    [
        ("member", 31, True),
        ("founder", 100, False),
        ("server", 31, False),
        *(
            pytest.param(who, days, restarts, marks=pytest.mark.thorough)
            for who in ("member", "founder", "server")
            for days in (25, 400, 4000, -3, -400)
            for restarts in (False, True)
        ),
    ],
)
def test_all_meet_again_once_the_clock_is_corrected(who: str, days: int, restarts: bool) -> None:
    async def story(swarm: NamedSwarm) -> None:
        member = await swarm.member()
        await until(member.folder.standby, 400)
        await swarm.swarm.skip(2 * DAY_S, 30)
        wrong = {"member": member, "founder": swarm.founder, "server": swarm.server}[who]
        await wrong.stop()
        wrong.clock_error_s = days * DAY_S
        wrong.start()
        await asyncio.sleep(60)
        assert "clock" in await warnings(member if who == "server" and days > 0 else wrong)

        if restarts:
            await wrong.stop()
        wrong.clock_error_s = 0.0
        if restarts:
            wrong.start()
        await until(lambda: meets(member, swarm.server) and meets(swarm.founder, swarm.server), 120)
        newcomer = await swarm.member()
        assert newcomer.folder.membership().begins < wall_clock()
        await asyncio.sleep(75)
        assert [await warnings(one) for one in (member, swarm.founder, swarm.server)] == ["", "", ""]

    tell(story)


def test_a_clock_that_is_hours_off_is_reported_although_all_connect() -> None:
    async def story(swarm: NamedSwarm) -> None:
        member = await swarm.member()
        member.clock_error_s = -3.5 * 3600
        await asyncio.sleep(40)
        assert meets(member, swarm.server)
        assert "clock is 3 h " in await warnings(member)
        assert "behind" in await warnings(member)
        member.clock_error_s = 0.0
        await asyncio.sleep(40)
        assert await warnings(member) == ""

    tell(story)


def test_a_founder_that_decided_by_a_fast_clock_can_still_be_away() -> None:
    async def story(swarm: NamedSwarm) -> None:
        founder = swarm.founder
        await founder.stop()
        founder.clock_error_s = 31 * DAY_S
        await swarm.decide(lambda folder: (owners.end_succession(folder), owners.set_rules(folder)))
        founder.clock_error_s = 0.0
        founder.start()
        await asyncio.sleep(60)
        await founder.stop()
        await swarm.swarm.skip(3600)
        assert swarm.server.folder.tally().is_founder_away(wall_clock().timestamp())

    tell(story)
