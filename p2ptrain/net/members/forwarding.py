"""Passes a stranger's join request to an issuer, which a member can reach even behind NAT."""

import asyncio
import itertools
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from aiohttp import web

from p2ptrain.net.channel.sockets import cancel_all, loop_time
from p2ptrain.net.members.admission import (
    JoinRefusedError,
    Refusal,
)
from p2ptrain.net.members.join import FORWARD_PATH
from p2ptrain.net.members.renewal import MEMBERSHIP_BYTES_MAX
from p2ptrain.net.reach.client import Requester, ask
from p2ptrain.net.trust.certificates import (
    Membership,
    decode_membership,
)
from p2ptrain.protocol.errors import (
    P2PTrainError,
)
from p2ptrain.protocol.types import PeerId

FORWARD_S, NEXT_ISSUER_S, ISSUERS_MAX = 15.0, 1.5, 16
"""Forwarding must end before the stranger is disconnected, so a silent issuer is not waited for."""


async def forward_request(
    requester: Requester,
    issuers: Iterable[PeerId],
    request: bytes,
    fits: Callable[[Membership], bool],
    trusted: Collection[PeerId],
) -> Membership:
    """Ask issuers in turn to certify a stranger, and return the first certificate that `fits`.

    Only the `trusted` can end the search by refusing: any other might be keeping newcomers out.

    Raises:
        JoinRefusedError: an issuer refused, and none agreed.
        web.HTTPServiceUnavailable: no issuer replied.
    """
    found: list[Membership] = []
    refusals: list[Refusal] = []
    waiting = list(itertools.islice(issuers, ISSUERS_MAX))

    async def ask_one(issuer: PeerId) -> None:
        with suppress(P2PTrainError, ValueError):
            reply = await ask(
                requester, "POST", issuer, FORWARD_PATH, data=request, bytes_max=MEMBERSHIP_BYTES_MAX
            )
            if reply.status == 200 and fits(membership := decode_membership(reply.body)):
                found.append(membership)
            elif reply.status == 403:
                refusals.append(Refusal(reply.body.decode()))
                if issuer in trusted and refusals[-1] in (Refusal.USED_UP, Refusal.EXPIRED, Refusal.REVOKED):
                    waiting.clear()

    asking: set[asyncio.Task[None]] = set()
    deadline = loop_time() + FORWARD_S
    try:
        while (waiting or asking) and not found and loop_time() < deadline:
            if waiting:
                asking.add(asyncio.create_task(ask_one(waiting.pop(0))))
            _, asking = await asyncio.wait(asking, timeout=NEXT_ISSUER_S, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(list(asking))
    if found:
        return found[0]
    raise JoinRefusedError(refusals[-1]) if refusals else web.HTTPServiceUnavailable()
