"""Asks which member listens at an address. Every other connection knows beforehand whom it expects."""

import asyncio
import ssl

from p2ptrain.net.addresses import Address
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.reach.client import explain
from p2ptrain.net.reach.connector import CONNECT_S, connect
from p2ptrain.net.reach.large_packets import SilentHandshakeError
from p2ptrain.net.trust.certificates import HOST_SUFFIX, may_admit
from p2ptrain.net.trust.tls import OtherPeerError, PeerContext
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId, Seconds

NOBODY = f"nobody{HOST_SUFFIX}"
"""No member has this name. The pin fails only after the chain has been verified, and names who answered."""

STALL_S: Seconds = 5.0
"""A handshake takes one round trip, and a second more for a lost packet."""


async def identify(address: Address, context: PeerContext, issuer_under: bytes = b"") -> PeerId:
    """Return the member that proves itself there. Nothing is sent to it. Raises UnreachableError.

    A newcomer's context verifies no chain. With the root's key as `issuer_under`, it takes only an issuer.
    """
    try:
        await _shake_hands(address, context, CONNECT_S)
    except OtherPeerError as error:
        if issuer_under and not may_admit(issuer_under, error.chain):
            raise UnreachableError("the computer there does not admit to this swarm") from None
        return error.peer
    except ssl.SSLCertVerificationError as error:
        why = getattr(error, "verify_message", "") or error.args[-1]
        raise UnreachableError(f"the computer there is not accepted as a member ({why})") from None
    except ssl.SSLError:
        raise UnreachableError("the program there does not speak p2ptrain") from None
    except OSError as error:
        raise UnreachableError(explain(error) or "it hung up") from None
    raise UnreachableError("the computer there is not a member")


async def stalls(address: Address, context: PeerContext) -> bool:
    """Return whether TCP connects to an address, but TLS does not end within `STALL_S`."""
    try:
        await _shake_hands(address, context, STALL_S)
    except OSError as error:
        return isinstance(error, SilentHandshakeError)
    return False


async def _shake_hands(address: Address, context: PeerContext, timeout_s: Seconds) -> None:
    async with asyncio.timeout(timeout_s):
        sock = await connect(address)
    try:
        async with asyncio.timeout(timeout_s):
            transport, _ = await asyncio.get_running_loop().create_connection(
                asyncio.Protocol, sock=sock, ssl=context, server_hostname=NOBODY
            )
    except BaseException as error:
        cut(sock)  # uvloop forgets a handshake that is cancelled before it began
        if isinstance(error, TimeoutError):
            raise SilentHandshakeError from None
        raise
    transport.abort()
