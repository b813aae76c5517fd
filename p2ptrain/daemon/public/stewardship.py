"""Runs succession: spreads the founder's heartbeat and the owners' votes, and hands on the standby key.

POST /votes    the sender's votes, or only their tag in `If-None-Match` -> the merged votes; 304 if equal
PUT /standby   the standby issuer with its key -> 204, or 409 if the swarm's rules do not name it
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from random import Random

import msgspec
from aiohttp import web
from msgspec.structs import replace

from p2ptrain.daemon.public.owners import confirm_votes
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.admission.state_gossip import (
    EXCHANGES_BURST,
    EXCHANGES_PER_S,
    GossipTransport,
    Offended,
    exchange_with,
    tag_of,
)
from p2ptrain.net.admission.succession import (
    VOTES_BYTES_MAX,
    Motion,
    OnlineMember,
    OwnerVote,
    Seniority,
    VoteAction,
    VoteTally,
    choose_stewards,
    decode_votes,
    sign_vote,
)
from p2ptrain.net.admission.swarm_state import SuccessionRules, SwarmState
from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach.client import ask, read_body
from p2ptrain.net.trust.authority import Issuer, decode_standby
from p2ptrain.net.trust.certificates import public_key_of, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId, Seconds

VOTES_PATH, STANDBY_PATH = "/votes", "/standby"
STANDBY_BYTES_MAX = 4096

TICK_S: Seconds = 10.0
"""How soon a steward that has left is replaced. A tick sends nothing unless something has changed."""

REPEAT_S: Seconds = 300.0
"""How often votes are compared with one peer, and stewards without a connection are checked (guess)."""

LISTEN_S: Seconds = 30.0
"""A returning founder collects votes for this long before its heartbeat voids them (guess)."""

PROBE_S: Seconds = 4.0
"""Time for the founder to reply. Together with forwarding, it fits into a newcomer's connection (guess)."""

HEARTBEATS_PER_ABSENCE = 3


class Stewardship:
    """This node's part in succession. It is idle in a swarm without rules. Set `transport` first.

    Attributes:
        online: returns the members that seem to be online, including this node.
        changed: called when the owners' decisions or `issuer` may have changed.
        decided: called after this node has signed and saved a new swarm state.
    """

    def __init__(
        self, folder: SwarmFolder, identity: Identity, state: Callable[[], SwarmState], offended: Offended
    ) -> None:
        self.transport: GossipTransport
        self.online: Callable[[], list[OnlineMember]] = list
        self.changed: Callable[[], None] = lambda: None
        self.decided: Callable[[], object] = lambda: None
        self.tally = folder.tally()
        self._folder, self._identity, self._state = folder, identity, state
        self._offended = offended
        self._swarm, self._root = folder.swarm, folder.membership().root
        self._standby = folder.standby()
        self._seniority = Seniority()
        self._handed: dict[PeerId, bool] = {}
        self._compared_at: Seconds | None = None
        self._was_active = False
        self._rates = Buckets(EXCHANGES_PER_S, EXCHANGES_BURST, limits.PEERS_MAX)
        self._background = Background()
        self._state_changed = asyncio.Event()

    @property
    def standby(self) -> Issuer | None:
        """The standby issuer, if this node holds the one that the rules name."""
        rules, held = self.tally.rules, self._standby
        return held if rules and held and public_key_of(held.certificate) == rules.standby else None

    @property
    def issuer(self) -> Issuer | None:
        """The standby issuer while the founder is away."""
        return self.standby if self.tally.is_founder_away(self._now) else None

    async def reaches(self, founder: PeerId) -> bool:
        """Return whether the founder replies now, with any status. A connection outlives a power cut."""
        with suppress(P2PTrainError, TimeoutError):
            async with asyncio.timeout(PROBE_S):
                await ask(self.transport, "HEAD", founder, VOTES_PATH, bytes_max=0)
                return True
        return False

    def likely_stewards(self) -> list[PeerId]:
        """Return the other members, those most likely to hold the standby key first."""
        if self.tally.rules is None:
            return []
        ranked = self._seniority.rank(self.online(), loop_time())
        chosen = choose_stewards(ranked, self.tally.owners, self.tally.rules.stewards)
        peers = dict.fromkeys([*chosen, *(one.peer for one in ranked)])
        return [peer for peer in peers if peer != self._identity.peer]

    def routes(self) -> list[web.RouteDef]:
        return [web.post(VOTES_PATH, self._serve_votes), web.put(STANDBY_PATH, self._serve_standby)]

    def on_state(self) -> None:
        """Apply a new swarm state."""
        self._handed.clear()
        self._state_changed.set()
        self._merge(())
        for peer in self.transport.connected:
            self.greet(peer)

    def reload(self) -> None:
        """Take up the votes and the key that a command has written."""
        self._standby = self._folder.standby()
        self._merge(self._folder.tally().votes)

    def hear(self, votes: Iterable[OwnerVote]) -> None:
        """Count votes that have come another way. Raises RemoteProtocolError if one is forged."""
        self._merge(votes)

    def greet(self, peer: PeerId) -> None:
        if self.tally.rules is not None:
            self._background.start(self._compare(peer))

    async def run(self) -> None:
        rng, repeated_at = Random(self._identity.peer), loop_time()
        while True:
            while self.tally.rules is None:
                await self._state_changed.wait()
                self._state_changed.clear()
            await asyncio.sleep(TICK_S)
            up = list(self.transport.connected)
            if up and loop_time() - repeated_at >= REPEAT_S:
                repeated_at = loop_time()
                self._handed = {peer: True for peer in up if self._handed.get(peer)}
                self.greet(rng.choice(up))
            try:
                self._tick()
            except (OSError, ConfigError) as error:
                logger.error("succession is held up: %s", error)
                await asyncio.sleep(REPEAT_S)

    async def close(self) -> None:
        await self._background.cancel()

    @property
    def _now(self) -> float:
        return wall_clock().timestamp()

    def _tick(self) -> None:
        rules = self.tally.rules
        if rules is None:
            return
        self._hand_on(rules.stewards)
        if rules.founder == self._identity.peer:
            self._redate(rules)
            self._beat(rules.absence_s)
        elif self._was_active != (self.issuer is not None):
            self._was_active = not self._was_active
            away = "the founder is away: this computer admits and renews members"
            logger.info(away if self._was_active else "the founder has taken over again")
            self.changed()

    # -- votes ---------------------------------------------------------------------------------------

    def _redate(self, rules: SuccessionRules) -> None:
        """Rules that a fast clock dated would void all votes, and hide any absence, until that date."""
        if rules.since > self._now + rules.absence_s and self._compared_at is not None:
            dated = replace(rules, since=int(self._now))
            self._folder.decide(lambda state: replace(state, succession=dated))
            self.decided()

    def _beat(self, absence_s: Seconds) -> None:
        """Sign a heartbeat when it is due. A founder that no member can hear counts as away."""
        if not self.transport.connected:
            self._compared_at = None
        if (
            self._compared_at is None
            or self._now - self.tally.founder_seen < absence_s / HEARTBEATS_PER_ABSENCE
        ):
            return
        if self.tally.is_founder_away(self._now) and loop_time() - self._compared_at < LISTEN_S:
            return
        if confirm_votes(self._folder):
            logger.info("confirmed what the owners decided in the founder's absence")
            self.decided()
        else:
            motion = Motion(VoteAction.HEARTBEAT, self._identity.peer)
            self._merge([sign_vote(self._identity, self._swarm, motion, int(self._now))])

    def _merge(self, votes: Iterable[OwnerVote], source: PeerId | None = None) -> None:
        before = self.tally.votes
        self.tally = VoteTally(self._swarm, self._state(), [*before, *votes], self._now)
        if self.tally.votes == before:
            return
        try:
            self._folder.save_votes(self.tally.votes)
        except OSError as error:  # they still apply, and peers will send them again
            logger.error("the owners' votes could not be saved: %s", error.strerror)
        self.changed()
        for peer in self.transport.connected:
            if peer != source:
                self.greet(peer)

    @property
    def _encoded(self) -> bytes:
        return msgspec.msgpack.encode(self.tally.votes)

    async def _compare(self, peer: PeerId) -> None:
        post = partial(ask, self.transport, "POST", peer, VOTES_PATH, bytes_max=VOTES_BYTES_MAX)
        with exchange_with(peer, self._offended):
            reply = await post(headers={"If-None-Match": tag_of(self._encoded)})
            if reply.status in (200, 304) and self._compared_at is None:
                self._compared_at = loop_time()
            if reply.status == 200:
                self._merge(decode_votes(reply.body), peer)
                if reply.body != self._encoded:
                    await post(data=self._encoded)

    async def _serve_votes(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        try:
            if body := await read_body(request, VOTES_BYTES_MAX):
                self._merge(decode_votes(body), peer_of(request))
        except RemoteProtocolError as error:
            self._offended(peer_of(request), error.offence, error.detail)
            raise web.HTTPBadRequest from None
        own = self._encoded
        is_equal = body == own or request.headers.get("If-None-Match") == tag_of(own)
        return web.Response(status=304) if is_equal else web.Response(body=own)

    # -- the standby key -----------------------------------------------------------------------------

    def _hand_on(self, count: int) -> None:
        """Send the key to the stewards that may lack it, passing over members that did not take it."""
        ranked = self._seniority.rank(self.online(), loop_time())
        if (standby := self.standby) is None:
            return
        willing = [one for one in ranked if self._handed.get(one.peer, True)]
        for peer in choose_stewards(willing, self.tally.owners, count):
            if peer != self._identity.peer and peer not in self._handed:
                self._handed[peer] = False
                self._background.start(self._hand_to(peer, standby.encode()))

    async def _hand_to(self, peer: PeerId, key: bytes) -> None:
        with suppress(P2PTrainError):
            reply = await ask(
                self.transport, "PUT", peer, STANDBY_PATH, data=key, bytes_max=STANDBY_BYTES_MAX
            )
            self._handed[peer] = reply.status == 204

    async def _serve_standby(self, request: web.Request) -> web.StreamResponse:
        throttle(self._rates, request)
        try:
            standby = decode_standby(await read_body(request, STANDBY_BYTES_MAX), self._root)
        except P2PTrainError:
            raise web.HTTPBadRequest from None
        if self.tally.rules is None or public_key_of(standby.certificate) != self.tally.rules.standby:
            raise web.HTTPConflict
        if self.standby is None:
            try:
                self._folder.save_standby(standby)
            except OSError:
                raise web.HTTPInsufficientStorage from None
            self._standby = standby
            self.changed()
        return web.Response(status=204)
