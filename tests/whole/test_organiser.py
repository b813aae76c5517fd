"""What an organiser does to a running swarm: removing, moving the server, inviting, and changing the end."""

import asyncio
import html
import re
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from lab.whole.public_swarm import DAY_S
from p2ptrain.cli.commands.status import format_status
from p2ptrain.cli.common import status_in_brief
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.peers.membership import IS_VOID, WAS_REVOKED
from p2ptrain.daemon.public import owners
from p2ptrain.display import formatting, progress
from p2ptrain.net.admission.admitting import JoinRefusedError, Refusal
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.operations import frontend
from p2ptrain.operations.swarms import finishing, members
from p2ptrain.planning import overview
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.views import computer as top
from tests.whole import fortnight, mishaps
from tests.whole.mishaps import NAME, NamedSwarm, meets, until

tell = partial(mishaps.tell, expected="the swarm revoked it")


class Listener(frontend.Frontend):
    """Agrees to everything, and keeps what it was told."""

    def __init__(self):
        self.lines = []

    def say(self, text):
        self.lines.append(text)

    warn = say

    def confirm(self, question):
        pass


async def command(swarm, computer, work):
    """Run an operation beside a daemon, and return what it says. There is no control server to ask."""
    listener = Listener()

    def run(folder):
        def status(*_):
            return computer.daemon._reporter.status()

        with (
            frontend.using(listener),
            patch.object(members, "daemon_status", status),
            patch.object(finishing, "daemon_status", status),
            patch("p2ptrain.operations.swarms.goal.daemon_status", status),
            patch("p2ptrain.operations.results.overview.daemon_status", status),
            patch.object(members, "notify_daemon"),
            patch("p2ptrain.operations.swarms.goal.notify_daemon"),
        ):
            work(computer.home, folder)

    await swarm.swarm.command(computer, run)
    return "\n".join(listener.lines)


async def remove(swarm, member, *, is_compromised=False, by=None):
    def work(home, folder):
        members.remove(home, folder, member._config.name, is_compromised=is_compromised, yes=True)

    await asyncio.sleep(10)  # for its name to arrive
    return await command(swarm, by or swarm.founder, work)


def removal(computer):
    return computer.daemon._network.manager.removal


async def stands_still(computer):
    await asyncio.sleep(70)  # the simulated rules are polled once a minute
    before = computer.node.work
    await asyncio.sleep(120)
    return computer.node.work == before


async def guest_of_the_server(swarm):
    await swarm.founder.stop()
    guest = await swarm.member()
    assert guest.folder.membership().member.issuer == swarm.server.peer
    swarm.founder.start()
    await until(lambda: meets(swarm.founder, guest))
    return guest


# -- removing ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_online", [True, False])
def test_only_the_removed_member_is_told_and_stops_until_that_is_undone(is_online):
    async def story(swarm: NamedSwarm):
        good, bad = await swarm.member(), await swarm.member()
        await until(lambda: meets(swarm.founder, bad))
        if not is_online:
            await asyncio.sleep(10)
            await bad.stop()
        await remove(swarm, bad)
        if not is_online:
            await asyncio.sleep(5)
            await swarm.founder.stop()
            bad.start()
            await asyncio.sleep(1)
        await until(lambda: removal(bad) == WAS_REVOKED, 30)
        assert await stands_still(bad)
        assert not await stands_still(good)
        assert [removal(one) for one in swarm.swarm.world.up if one is not bad] == [""] * (2 + is_online)
        assert bad.folder.swarm_state().revoked == set(), "it has been sent the swarm's state"

        await bad.stop()
        bad.start()
        await asyncio.sleep(1)
        assert removal(bad) == WAS_REVOKED
        if not is_online:
            swarm.founder.start()
            await asyncio.sleep(5)
        await command(swarm, swarm.founder, lambda home, folder: members.readmit(home, folder, bad.name))
        await until(lambda: not removal(bad), 900)
        assert not await stands_still(bad)

    tell(story, task="toy")


@pytest.mark.parametrize("is_compromised", [False, True])
def test_a_removed_servers_members_stay_unless_it_was_broken_into(is_compromised):
    async def story(swarm: NamedSwarm):
        old, guest = swarm.server, await guest_of_the_server(swarm)
        await swarm.pair(swarm.swarm.computer(trains=False), "new.example.org")
        await until(lambda: meets(guest, swarm.server))
        said = await remove(swarm, old, is_compromised=is_compromised)
        assert ("must join again" if is_compromised else "has admitted stay") in said
        assert f"lead to {NAME}: they keep working if you point that name to new.example.org" in said
        await until(lambda: removal(old) == WAS_REVOKED, 30)
        assert old.daemon._network.manager.admission is None
        await asyncio.sleep(120)
        assert (removal(guest), meets(guest, swarm.server)) == (
            (IS_VOID, False) if is_compromised else ("", True)
        )

        if is_compromised:
            await guest.stop()
            await swarm.swarm.enter(await swarm.swarm.invite(swarm.founder), guest)
            await until(lambda: meets(guest, swarm.server) and not removal(guest), 300)

    tell(story)


def test_the_only_server_is_told_although_it_can_call_nobody():
    async def story(swarm: NamedSwarm):
        said = await remove(swarm, swarm.server)
        assert "can stop working without it: post a new one" in said
        await until(lambda: removal(swarm.server) == WAS_REVOKED, 30)

    tell(story)


def test_what_a_removed_server_signs_afterwards_is_void():
    async def story(swarm: NamedSwarm):
        old, guest = swarm.server, await guest_of_the_server(swarm)
        await asyncio.sleep(10)
        await old.stop()
        await remove(swarm, old)
        await asyncio.gather(swarm.founder.stop(), guest.stop())
        old.start()
        await asyncio.sleep(10)
        late = await swarm.member()
        revocations = swarm.founder.folder.revocations()
        assert [revocations.removes(one.folder.membership().member) for one in (guest, late)] == [False, True]

    tell(story)


def test_a_member_that_the_owners_have_removed_is_told():
    async def story(swarm: NamedSwarm):
        owner, bad = await swarm.member(), await swarm.member()
        await swarm.decide(lambda folder: owners.set_rules(folder, owners=(owner.peer,), absence_s=60))
        await asyncio.sleep(15)
        await swarm.founder.stop()
        await asyncio.sleep(90)
        await remove(swarm, bad, by=owner)
        await until(lambda: removal(bad) == WAS_REVOKED, 90)
        assert removal(owner) == ""

    tell(story)


# -- inviting ----------------------------------------------------------------------------------------


async def two_issuers(swarm):
    """Return the same invite for one computer twice: leading to the server, and to the founder."""
    swarm.founder.behind_nat = False
    invite = await swarm.swarm.invite(swarm.founder, uses=1)
    return [
        replace(invite, entry_points=points)
        for one in (swarm.server, swarm.founder)
        if (points := tuple(entry for entry in invite.entry_points if entry.peer == one.peer))
    ]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("first_leaves", [False, True])
def test_an_invite_for_one_admits_one_whichever_issuer_is_asked(order, first_leaves):
    async def story(swarm: NamedSwarm):
        first, second = (await two_issuers(swarm))[::order]
        await swarm.swarm.enter(first)
        if first_leaves:
            await (swarm.server, swarm.founder)[::order][0].stop()
        with pytest.raises(JoinRefusedError) as refused:
            await swarm.swarm.enter(second)
        assert refused.value.refusal is Refusal.USED_UP
        assert Invites(swarm.founder.folder).listed(wall_clock())[0].state == "used up"

    tell(story)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_two_that_come_at_once_do_not_both_get_in(seed):
    async def story(swarm: NamedSwarm):
        invites, admitted = await two_issuers(swarm), []

        async def enter(invite):
            with suppress(JoinRefusedError):
                admitted.append(await swarm.swarm.enter(invite))

        await asyncio.gather(*map(enter, invites))
        assert len(admitted) <= 1
        await enter(invites[0])
        assert len(admitted) == 1

    tell(story, seed)


# -- the screens -------------------------------------------------------------------------------------


CYCLE_STEPS = 25


def words(page):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", page)).split())


async def losses_shown(computer, seconds):
    async def loss():
        return computer.daemon._reporter.status().overview.score.loss

    shown = []
    for _ in range(seconds // 3):
        await asyncio.sleep(3)
        shown.append(await computer.process.run(loss()))
    return shown


async def assert_screens_agree(swarm, expected):
    """Compare the loss, the end and the members in every daemon's `status`, `top` and page."""
    await asyncio.sleep(240)
    # The toy has a new loss every few seconds. A screen can be a report ahead, or a cycle behind.
    around = await losses_shown(expected[0], 60)
    views = await asyncio.gather(*map(fortnight.look, expected))
    statuses = [one.frame.status for one in views]
    around += await losses_shown(expected[0], 15)
    # Each takes the median of the reports that it has, and the toy's members differ by a thousandth.
    assert all(min(around) - 0.001 <= one.overview.score.loss <= max(around) + 0.001 for one in statuses)
    now = views[0].frame.time
    for view, status in zip(views, statuses, strict=True):
        loss = formatting.number(status.overview.score.loss)
        first = statuses[0].progress
        assert (status.overview.pace.ends, status.progress.ends_by) == (status.progress.ends, first.ends_by)
        if first.ends_by == "days":  # a day's edge can be a cycle off, and a day has only a few here
            assert status.progress.steps_per_day == pytest.approx(first.steps_per_day, abs=CYCLE_STEPS / 2)
        else:
            assert status.progress.ends - now == pytest.approx(first.ends - now, rel=0.05)
        online = {one.name for one in status.account.members if one.is_online}
        assert online == {one.name for one in expected}
        assert status.overview.training == len(expected) - 1
        assert loss in words(view.page)
        ends = progress.in_utc(progress.ending(status.progress, datetime.fromtimestamp(view.frame.time, UTC)))
        assert f" time {ends} " in words(view.page)
        assert f"loss {loss}" in status_in_brief.describe(status)
        if status.node.state != "serving":
            assert f"loss {loss}" in format_status(status, now).splitlines()[0]
            assert f"loss {loss}" in top.headline(ViewModel(view.frame), 80).plain
    return statuses[0]


async def restart(computers):
    """An update does this, and so does each daemon for a new goal."""
    for one in computers:
        if one.up:
            await one.stop()
        one.start()
        await asyncio.sleep(5)


async def skip_days(swarm, days):
    """All training takes minutes here. The extra hour keeps the edge of a measured day out of those."""
    await swarm.swarm.skip(days * DAY_S + 3600)


def test_a_fortnight():
    async def story(swarm: NamedSwarm):
        founder, old, posted = swarm.founder, swarm.server, swarm.invite
        began = wall_clock().timestamp()
        guest, bad = await guest_of_the_server(swarm), await swarm.member()
        await assert_screens_agree(swarm, [founder, old, guest, bad])

        await skip_days(swarm, 2)
        await remove(swarm, bad)
        await assert_screens_agree(swarm, [founder, old, guest])
        assert removal(bad) == WAS_REVOKED

        await skip_days(swarm, 3)
        await old.stop()
        await swarm.pair(new := swarm.swarm.computer(trains=False))
        assert "invites" not in await remove(swarm, old)
        late = await swarm.swarm.enter(posted, nat=True)
        everybody = [founder, new, guest, late]
        before = await assert_screens_agree(swarm, everybody)

        await skip_days(swarm, 2)
        goals = []
        for days in (14, 21):
            today = datetime.fromtimestamp(wall_clock().timestamp())
            await command(swarm, founder, partial(finishing.set_days, now=today, days=days))
            await until(lambda: not any(one.up for one in everybody), 120)
            await restart(everybody)
            goals.append(founder.folder.manifest().tokens)
        assert {one.folder.manifest().tokens for one in everybody} == {founder.folder.manifest().tokens}
        assert goals[1] > goals[0] > before.progress.steps * fortnight.STEP_TOKENS
        assert founder.folder.manifest().ends_at == pytest.approx(began + 21 * DAY_S, abs=600)
        await assert_screens_agree(swarm, everybody)

        await skip_days(swarm, 7)
        await restart(everybody)
        after = await assert_screens_agree(swarm, everybody)
        assert after.progress.steps > before.progress.steps
        assert [removal(one) for one in everybody] == [""] * 4

    with patch("p2ptrain.sim.toy.BIAS", 0.0):
        tell(story, **fortnight.RUN)


def test_the_work_of_a_stranger_who_trains_alone_with_the_server_leads_the_ranking():
    async def story(swarm: NamedSwarm):
        founder, server = swarm.founder, swarm.server
        await asyncio.sleep(240)
        await founder.stop()
        stranger = await swarm.member()
        await asyncio.sleep(1500)
        view = await fortnight.look(server)
        first, second = [one for one in server.daemon._credit.table().rows if one.total.examples]
        assert (first.name, second.name) == (stranger.name, founder.name)
        assert first.total.in_model_tokens + second.total.in_model_tokens == pytest.approx(
            view.tokens, rel=0.1
        )
        assert first.total.in_model == pytest.approx((await fortnight.look(stranger)).samples, rel=0.2)
        assert first.total.training_s > 1000
        assert f"{formatting.in_model(first.total)} {formatting.training_time(first)}" in words(view.page)

        founder.start()
        await asyncio.sleep(30)
        assert await founder.process.run(founder.daemon._credit.refresh())
        assert founder.daemon._credit._work.total >= first.total.in_model + second.total.in_model

    with patch("p2ptrain.sim.toy.BIAS", 0.0):
        tell(story, **fortnight.RUN)


def test_the_measured_pace_replaces_the_plans_time():
    async def story(swarm: NamedSwarm):
        manifest = swarm.founder.folder.manifest()
        assert overview.time(manifest).endswith("for 2 people, on card")
        await asyncio.sleep(400)
        await swarm.founder.stop()
        await asyncio.sleep(30)
        pace = (await fortnight.look(swarm.server)).frame.status.overview.pace
        assert (pace.ends, pace.step_s) == (None, pytest.approx(swarm.founder.step_s, rel=0.2))
        days = manifest.swarm_steps * pace.step_s / (2 * 4 * 3600)
        assert int(overview.time(manifest, pace).split()[0]) == pytest.approx(days, rel=0.2)
        assert overview.time(manifest, pace).endswith("on the members' computers")

    with patch("p2ptrain.sim.toy.BIAS", 0.0):
        tell(story, **fortnight.RUN)
