"""Tells a removed member that it was removed, with the signatures that prove it.

Members refuse its certificate, so both requests are made without one, as a newcomer's is.

POST /removal    the asker's certificates -> a `Notice` if they are revoked or void, and otherwise 204
PUT  /removal    a `Notice` -> 204. This reaches a server, which cannot call members behind NAT.
"""

import asyncio
from contextlib import suppress
from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from p2ptrain.daemon.peers.contacts import ContactRegistry
from p2ptrain.daemon.peers.membership import MembershipManager
from p2ptrain.net.admission.join import NETWORKS_MAX, network_of
from p2ptrain.net.admission.succession import OwnerVote, VoteAction
from p2ptrain.net.channel.server import REMOVAL_PATH
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.reach.client import CONNECTION_ERRORS, REQUEST_S, read_body, read_message, reply_with
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import MemberCertificate, Role, check_former_member, read_chain
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId

VOTES_MAX = 64
NOTICE_BYTES_MAX = 48 * limits.KIB
"""Full lists take 36 KiB, and the votes 9."""

ASKS_PER_S, ASKS_BURST = 1 / 60, 2
"""Of each member that may have hung up for that reason. Most have simply gone offline."""

SERVED_PER_S, SERVED_BURST = 1.0, 64
"""For one network. All of a classroom asks when its server restarts."""


class Notice(Struct, frozen=True, array_like=True):
    """The root's signed revocations, and the owners' votes that concern the member."""

    revocations: bytes
    votes: Annotated[list[OwnerVote], Meta(max_length=VOTES_MAX)]


class RemovalNotices:
    """Set `transport` first."""

    def __init__(self, manager: MembershipManager, contacts: ContactRegistry) -> None:
        self.transport: Transport
        self._manager = manager
        self._contacts = contacts
        self._background = Background()
        self._is_closed = False
        self._asks = Buckets(ASKS_PER_S, ASKS_BURST, limits.PEERS_MAX)
        self._served = Buckets(SERVED_PER_S, SERVED_BURST, NETWORKS_MAX)

    def routes(self) -> list[web.RouteDef]:
        return [web.post(REMOVAL_PATH, self._serve_question), web.put(REMOVAL_PATH, self._serve_notice)]

    def tell(self, member: MemberCertificate) -> None:
        """Send the notice to a member that was just removed. Only one that admits others takes it."""
        notice = msgspec.msgpack.encode(self._notice_for(member))
        self._send("PUT", member.peer, notice)

    def on_disconnect(self, peer: PeerId) -> None:
        """Ask a member that has hung up, or has not answered, whether this node was removed."""
        if not self._manager.removal and self._is_worth_asking(peer) and self._asks.take(peer, loop_time()):
            self._send("POST", peer, self._manager.membership.chain)

    async def close(self) -> None:
        """Call this first, since a node that stops hangs up on everybody."""
        self._is_closed = True
        await self._background.cancel()

    def _send(self, method: str, peer: PeerId, body: bytes) -> None:
        if not self._is_closed:
            self._background.start(self._request(method, peer, body))

    def _is_worth_asking(self, peer: PeerId) -> bool:
        """Only those that admit newcomers take the request. Under succession, all do."""
        contact = self._contacts.of(peer)
        if contact is None:
            return False
        state = self._manager.state
        if peer in state.delegates or read_chain(contact.certificate).role is Role.ISSUER:
            return True
        return not self.transport.connected and (state.succession is not None or not contact.trains)

    async def _request(self, method: str, peer: PeerId, body: bytes) -> None:
        with suppress(*CONNECTION_ERRORS):
            async with asyncio.timeout(REQUEST_S):
                reply = await self.transport.ask_as_stranger(
                    method, peer, REMOVAL_PATH, body, NOTICE_BYTES_MAX
                )
            if reply.status == 200:
                self._hear(decode(reply.body, Notice))

    def _notice_for(self, member: MemberCertificate) -> Notice:
        concerned = member.peer, member.issuer
        needed = VoteAction.HEARTBEAT, VoteAction.ADD_OWNER
        votes = self._manager.stewardship.tally.votes
        votes = [one for one in votes if one.motion.subject in concerned or one.motion.action in needed]
        return Notice(self._manager.state.signed_revocations, votes[:VOTES_MAX])

    def _hear(self, notice: Notice) -> None:
        """Raises RemoteProtocolError if it is forged."""
        self._manager.hear_of_removal(notice.revocations)
        self._manager.stewardship.hear(notice.votes)

    async def _serve_question(self, request: web.Request) -> web.StreamResponse:
        self._limit(request)
        try:
            chain = await read_body(request, limits.CERTIFICATE_BYTES_MAX)
            member = check_former_member(self._manager.membership.root, chain)
        except RemoteProtocolError:
            raise web.HTTPBadRequest from None
        if not self._manager.revocations.removes(member):
            return web.Response(status=204)
        return reply_with(self._notice_for(member))

    async def _serve_notice(self, request: web.Request) -> web.StreamResponse:
        self._limit(request)
        try:
            self._hear(await read_message(request, Notice, NOTICE_BYTES_MAX))
        except RemoteProtocolError:
            raise web.HTTPBadRequest from None
        return web.Response(status=204)

    def _limit(self, request: web.Request) -> None:
        if not self._served.take(network_of(request.remote), loop_time()):
            raise web.HTTPTooManyRequests
