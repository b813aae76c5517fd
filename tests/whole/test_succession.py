"""Whole daemons admit, renew, revoke and keep the best weights while their founder is away."""

import asyncio
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from lab.whole import generations
from lab.whole.computers import Computer
from lab.whole.light_swarm import LightSwarm
from lab.whole.loop import HERE
from lab.whole.public_swarm import DAY_S, PublicSwarm, check, kept_loss, play
from lab.whole.worker import BLOB_BYTES, _Blobs
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.daemon.public import owners
from p2ptrain.daemon.training import shared_files
from p2ptrain.home.kept import copies as kept_copies
from p2ptrain.net.admission.admitting import Admission, JoinRefusedError, Refusal
from p2ptrain.net.admission.invite import EntryPoint
from p2ptrain.net.admission.join import NoIssuerError
from p2ptrain.net.admission.succession import KeptCopy, Motion, VoteAction
from p2ptrain.net.blobs.fetch import fetch_from_any
from p2ptrain.net.trust.certificates import MemberCertificate, Membership, Role, wall_clock
from p2ptrain.protocol.errors import ConfigError, RefusedError
from p2ptrain.protocol.messages import Offer
from p2ptrain.sim.toy import SIZE
from p2ptrain.strategies.gossip.race.hint import DEAD_STEPS
from p2ptrain.trainer.swarm_files import SwarmFileStore, reference_of
from tests.helpers import first_of

STRATEGIES = (
    "restart",
    "gossip",
    "federated",
    "allreduce",
    "parameter_server",
    "polytope",
    "layerwise",
    "pipeline",
)


def plant(computer: Computer, value: float, claim: float) -> None:
    """Make a running member offer the point (value, value, …) with any claim."""
    computer.folder.kept.mkdir(exist_ok=True)
    blob = _Blobs(computer.folder.kept).put((value,) * SIZE)
    computer.daemon._network.keeper._store([KeptCopy(Offer(blob, BLOB_BYTES, claim), is_evaluated=True)])


def test_a_plain_bootstrap_forwards_to_a_founder_behind_nat_after_dead_addresses() -> None:
    async def story(swarm: PublicSwarm) -> None:
        bootstrap = await swarm.enter(await swarm.found(None), trains=False)
        await swarm.founder.stop()
        swarm.founder.behind_nat = True
        swarm.founder.start()
        await asyncio.sleep(30)
        invite = await swarm.invite(swarm.founder)
        dead = tuple(EntryPoint(f"90.0.{at}.1", 7070, bytes([at]) * 32) for at in range(7))
        invite, began = replace(invite, entry_points=dead + invite.entry_points), swarm.world.loop.time()
        member = await swarm.enter(invite, nat=True)
        await swarm.command(swarm.founder, lambda folder: Invites(folder).revoke(invite.id))
        with pytest.raises(RefusedError, match="revoked"):
            await swarm.enter(invite)
        assert swarm.world.loop.time() - began < 20
        await asyncio.sleep(30)
        assert not any(one.folder.standby() or one.folder.kept.exists() for one in (bootstrap, member))

    check(story)


def test_stewards_take_over_for_months_until_the_founder_returns() -> None:
    async def story(swarm: PublicSwarm) -> None:
        founder, bootstrap = swarm.founder, await swarm.enter(await swarm.found({}), trains=False)
        await asyncio.sleep(15)
        invite, standby = await swarm.invite(founder, 9), founder.folder.swarm_state().succession.standby
        await founder.stop()
        with pytest.raises(NoIssuerError):
            await swarm.enter(invite)
        for _ in range(5):
            await swarm.skip(21 * DAY_S)
        member = await swarm.enter(invite)
        assert member.folder.membership().member.issuer == standby
        await member.stop()
        await bootstrap.stop()
        bootstrap.folder.save_contacts({})
        bootstrap.start()
        founder.start()
        await asyncio.sleep(70)
        assert (await swarm.enter(invite)).folder.membership().member.issuer is None
        await swarm.command(founder, owners.revoke_standby)
        await asyncio.sleep(5)
        assert bootstrap.name not in swarm.connected(founder)

    with patch("p2ptrain.net.admission.admitting.RENEWAL_CHECK_S", 10.0):
        check(story, "the swarm revoked it")


@pytest.mark.parametrize("forwarded", [False, True])
def test_a_public_invite_works_as_soon_as_the_founder_is_unreachable(forwarded: bool) -> None:
    async def story(swarm: PublicSwarm) -> None:
        founder, first = swarm.founder, await swarm.found({"stewards": 0})
        steward = await swarm.enter(first, trains=False)
        entry = await swarm.enter(first, trains=False) if forwarded else steward
        rules = await swarm.command(founder, partial(owners.set_rules, owners=(steward.peer,)))
        await swarm.command(founder, lambda folder: Invites(folder).revoke(first.id))
        await asyncio.sleep(15)
        points = (EntryPoint(entry.ip, entry.folder.record().port, entry.peer),)
        invite = replace(await swarm.invite(founder), entry_points=points)
        admission = founder.daemon._network.manager.admission
        with (
            patch.object(admission, "admit", side_effect=JoinRefusedError(Refusal.BUSY)),
            pytest.raises(RefusedError, match="busy"),
        ):
            await swarm.enter(invite)
        founder.crash(power=True)
        with pytest.raises(RefusedError, match="revoked"):
            await swarm.enter(replace(first, entry_points=points))
        assert (await swarm.enter(invite)).folder.membership().member.issuer == rules.standby

    check(story)


def test_a_renewal_by_a_void_key_is_not_accepted() -> None:
    async def story(swarm: PublicSwarm) -> None:
        member = await swarm.enter(await swarm.found({}), trains=False)
        void, before = swarm.founder.folder.standby(), member.folder.membership()
        await swarm.command(swarm.founder, owners.revoke_standby)
        await asyncio.sleep(2)

        def renew(admission: Admission, old: MemberCertificate) -> Membership:
            issuer = void if old.peer == member.peer else admission.issuer
            return issuer.certify(old.peer, old.role, old.slot, wall_clock())

        await swarm.command(swarm.founder, owners.end_succession)
        await asyncio.sleep(2)
        with patch.object(Admission, "renew", renew):
            await swarm.skip(21 * DAY_S)
        assert member.folder.membership() == before
        await asyncio.sleep(60)
        assert member.folder.membership().member.expires > before.member.expires

    with patch("p2ptrain.net.admission.admitting.RENEWAL_CHECK_S", 10.0):
        check(story)


def test_owners_behind_nat_renew_invite_and_revoke_and_the_founder_confirms() -> None:
    async def story(swarm: PublicSwarm) -> None:
        founder, bootstrap = swarm.founder, await swarm.enter(await swarm.found(None), trains=False)
        await asyncio.sleep(6)
        first = await swarm.invite(founder)
        anna, bert, pest = [await swarm.enter(first, nat=True) for _ in range(3)]
        await asyncio.sleep(30)  # until they have reserved a relay
        await swarm.command(
            founder, partial(owners.set_rules, owners=(anna.peer, bert.peer), threshold=2, stewards=0)
        )
        revoke = partial(owners.cast_vote, motion=Motion(VoteAction.REVOKE, pest.peer))
        await swarm.skip(800, 25)
        await swarm.skip(800)
        with pytest.raises(ConfigError, match="not been away"):
            await swarm.command(anna, revoke)
        await founder.stop()
        await swarm.skip(21 * DAY_S, 50)
        assert (bootstrap.folder.membership().member.expires - wall_clock()).days == 29
        assert bootstrap.folder.standby() is None
        await swarm.command(anna, revoke)
        await swarm.command(anna, lambda folder: Invites(folder).revoke(first.encode()))
        second = await swarm.invite(anna)
        await asyncio.sleep(5)
        with pytest.raises(RefusedError):
            await swarm.enter(second)
        assert pest.name in swarm.connected(bootstrap)
        for motion in bert.folder.tally().pending:
            await swarm.command(bert, partial(owners.cast_vote, motion=motion))
        await asyncio.sleep(10)
        assert not swarm.connected(pest)
        await (await swarm.enter(second)).stop()
        with pytest.raises(RefusedError, match="revoked"):
            await swarm.enter(first)
        founder.start()
        await asyncio.sleep(60)
        state = bootstrap.folder.swarm_state()
        assert (state.peers, state.invites) == ((pest.peer,), (first.key,))
        assert (await swarm.enter(second)).folder.membership().member.issuer is None

    with patch("p2ptrain.net.admission.admitting.RENEWAL_CHECK_S", 10.0):
        check(story, "the swarm revoked it")


def test_a_founder_that_joined_again_does_not_depend_on_the_standby_key() -> None:
    async def story(swarm: PublicSwarm) -> None:
        await swarm.found({})
        founder, folder = swarm.founder, swarm.founder.folder
        await founder.stop()
        folder.save_membership(folder.standby().certify(founder.peer, Role.MEMBER, 9, wall_clock()))
        founder.start()
        await asyncio.sleep(1)
        assert (folder.membership().member.issuer, folder.membership().member.slot) == (None, 0)

    check(story)


def test_a_steward_cannot_make_itself_a_delegate() -> None:
    async def story(swarm: PublicSwarm) -> None:
        await swarm.found({})
        standby = swarm.founder.folder.standby()
        forged = standby.certify(swarm.computer().peer, Role.ISSUER, 9, wall_clock())
        swarm.founder.daemon._network.manager.admission.renew(forged.member)
        assert swarm.founder.folder.swarm_state().delegates == {}

    check(story)


@pytest.mark.parametrize("strategy", first_of(STRATEGIES, 2))
def test_a_newcomer_resumes_from_a_bootstrap_despite_a_liar(strategy: str) -> None:
    """The toy's training never leaves a basin, so only the planted weights lead to a low loss."""

    async def story(swarm: PublicSwarm) -> None:
        tokeniser, founder = reference_of([b"words"]), swarm.founder
        invite = await swarm.found({"absence_s": 60}, strategy=strategy, task_config={"schema": tokeniser})
        SwarmFileStore(founder.folder.files).put([b"words"])
        plant(founder, 0.0, 0.0)
        bootstrap = await swarm.enter(invite, trains=False)
        await asyncio.sleep(60)
        invite, from_scratch = await swarm.invite(founder), founder.node.view(0).loss
        await founder.stop()
        await swarm.skip(60)
        liar = await swarm.enter(invite, trains=False)
        plant(liar, 40.0, -5.0)
        await asyncio.sleep(25)
        assert {one.offer.loss for one in kept_copies(bootstrap.folder)} == {0.0, -5.0}
        await asyncio.gather(liar.stop(), bootstrap.stop())
        bootstrap.start()
        await asyncio.sleep(1)
        newcomer = await swarm.enter(invite)
        await asyncio.sleep(90)
        assert kept_loss(newcomer) == 0.0
        assert newcomer.node.view(0).loss < 0.2 < (from_scratch or 1)
        assert SwarmFileStore(bootstrap.folder.files).path(tokeniser).read_bytes() == b"words"

    check(story)


@pytest.mark.parametrize("seed", first_of((2, 3, 6, 7, 8), 1))
def test_a_newcomer_that_starts_from_kept_weights_is_not_warned_of_the_learning_rate(seed: int) -> None:
    """With these seeds, its loss after 100 steps is above that of the founder's best weights."""

    async def story(swarm: PublicSwarm) -> set[str]:
        invite = await swarm.found({}, strategy="gossip")
        await asyncio.sleep(120)
        newcomer = await swarm.enter(invite)
        warnings: set[str] = set()
        for _ in range(24):
            await asyncio.sleep(5)
            warnings.update(newcomer.node.warnings())
        assert newcomer.node.view(0).step > DEAD_STEPS
        return warnings

    assert play(story, seed) == (set(), [])


def test_weights_that_arrive_while_the_trainer_restarts_are_still_evaluated() -> None:
    async def story(swarm: PublicSwarm) -> None:
        async def fetch_and_lose_the_trainer(*arguments: Any) -> None:
            await fetch_from_any(*arguments)
            if HERE.get().host is swarm.founder and not lost:
                lost.append(swarm.founder.kill_trainer())
                await asyncio.sleep(0.1)

        lost: list[None] = []
        invite = await swarm.found({})
        await asyncio.sleep(5)
        plant(await swarm.enter(invite, trains=False), 0.0, 0.0)
        with patch.object(shared_files, "fetch_from_any", fetch_and_lose_the_trainer):
            await asyncio.sleep(40)
        assert (len(lost), kept_loss(swarm.founder)) == (1, 0.0)

    check(story)


def test_generations_of_whole_daemons() -> None:
    survival, errors = generations.run("bootstrap", peers=2, days=2, speed=60, hours=3)
    assert (errors, survival.missing) == ([], 0)
    assert len(survival.waits) >= 3


def test_a_link_works_only_while_a_member_that_it_names_is_online() -> None:
    served, orphaned = (LightSwarm(case, 10, seed=1).run(days=1.5) for case in ("bootstrap", "neither"))
    assert served.share > 0.97 > 0.5 > orphaned.share
