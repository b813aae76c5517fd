"""Asks which member listens at an address. Every other connection knows beforehand whom it expects."""

import asyncio
import ssl

from p2ptrain.net.addresses import Address
from p2ptrain.net.channel.sockets import cut
from p2ptrain.net.reach.client import explain
from p2ptrain.net.reach.connector import CONNECT_S, connect
from p2ptrain.net.trust.certificates import HOST_SUFFIX
from p2ptrain.net.trust.tls import OtherPeerError, PeerContext
from p2ptrain.protocol.errors import UnreachableError
from p2ptrain.protocol.types import PeerId

NOBODY = f"nobody{HOST_SUFFIX}"
"""No member has this name. The pin fails only after the chain has been verified, and names who answered."""


async def identify(address: Address, context: PeerContext) -> PeerId:
    """Return the member that proves itself there. Nothing is sent to it. Raises UnreachableError."""
    try:
        async with asyncio.timeout(CONNECT_S):
            await _shake_hands(address, context)
    except OtherPeerError as error:
        return error.peer
    except ssl.SSLCertVerificationError as error:
        why = getattr(error, "verify_message", "") or error.args[-1]
        raise UnreachableError(f"the computer there is not accepted as a member ({why})") from None
    except ssl.SSLError:
        raise UnreachableError("the program there does not speak p2ptrain") from None
    except OSError as error:
        raise UnreachableError(explain(error) or "it hung up") from None
    raise UnreachableError("the computer there is not a member")


async def _shake_hands(address: Address, context: PeerContext) -> None:
    sock = await connect(address)
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(
            asyncio.Protocol, sock=sock, ssl=context, server_hostname=NOBODY
        )
    except BaseException:
        cut(sock)  # uvloop forgets a handshake that is cancelled before it began
        raise
    transport.abort()
