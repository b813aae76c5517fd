"""Pairing: a founder that nobody can dial hands a membership to a server that is not in the swarm yet.

POST /pair    a 32-byte token, then a `PairingRequest` -> `ServerDetails`; 403, or 409 and a reason

The user carries a secret code from one computer to the other. Two things derive from it: the key that the
server presents in TLS, which the founder pins, and the token that the founder then sends.
"""

import asyncio
import base64
import binascii
import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterable
from functools import partial
from typing import Annotated

import aiohttp
import msgspec
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Meta, Struct

from p2ptrain.net.address_book import AddressBook
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission.join import WELCOME_BYTES_MAX
from p2ptrain.net.channel.link import CLOSE_S
from p2ptrain.net.channel.preamble import Arrivals
from p2ptrain.net.channel.server import STRANGER_S, Listener, make_runner
from p2ptrain.net.channel.sockets import Sockets
from p2ptrain.net.reach.client import BODY_S, CONNECTION_ERRORS, ask_once, explain, read_message, reply_with
from p2ptrain.net.reach.connector import LastPaths, PeerConnector
from p2ptrain.net.trust import tls
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, P2PTrainError, RefusedError, UnreachableError
from p2ptrain.protocol.messages import Key, Natural, decode
from p2ptrain.protocol.types import clean

PAIR_PATH = "/pair"
DEFAULT_PORT = 7070

SECRET_BYTES, CHECKSUM_BYTES, TOKEN_BYTES = 16, 4, 32
"""Anyone can fetch the server's key and test guesses against it offline, so the secret cannot be short."""

REQUEST_BYTES_MAX = WELCOME_BYTES_MAX + limits.KIB
REASON_CHARS_MAX = 300
REPLY_BYTES_MAX = 4 * REASON_CHARS_MAX


class PairingCode(Struct, frozen=True):
    """The secret that a founder and one server share."""

    secret: Annotated[bytes, Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]

    @classmethod
    def create(cls) -> PairingCode:
        return cls(secrets.token_bytes(SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> PairingCode:
        """Read what `encode` wrote. Raises ConfigError if it is mistyped or made up."""
        try:
            code = cls(base64.b32decode(text.strip().upper())[:SECRET_BYTES])
        except binascii.Error, ValueError:
            code = cls(b"")
        if len(code.secret) != SECRET_BYTES or code.encode() != text.strip().lower():
            raise ConfigError(
                "this is not a pairing code, or part of it is mistyped",
                "copy the whole command from the other computer, or leave out the code to get a new one",
            )
        return code

    def encode(self) -> str:
        checksum = hashlib.sha256(self.secret).digest()[:CHECKSUM_BYTES]
        return base64.b32encode(self.secret + checksum).decode().lower()

    @property
    def identity(self) -> Identity:
        """The key of a server that waits with this code. Its public half names the code without secrecy."""
        return Identity(Ed25519PrivateKey.from_private_bytes(self._derive(b"server")))

    @property
    def token(self) -> bytes:
        return self._derive(b"founder")

    def _derive(self, side: bytes) -> bytes:
        return HKDF(SHA256(), TOKEN_BYTES, salt=None, info=b"p2ptrain-pair-v1 " + side).derive(self.secret)


class Handover(Struct, frozen=True, array_like=True):
    """An encoded `Welcome` to `swarm`, and the address at which the founder reached the server."""

    swarm: Key
    welcome: bytes
    address: Annotated[str, Meta(max_length=limits.ADDRESS_CHARS_MAX)]


class PairingRequest(Struct, frozen=True, array_like=True):
    """Without a handover, it only asks who the server is. Fields may only be appended."""

    handover: Handover | None = None


class Capacity(Struct, frozen=True, array_like=True):
    """A server's `limits.per_month` and free disk space in bytes, and the limits that its owner has set."""

    per_month: Natural
    disk_free: Natural
    chosen: dict[str, Natural]


class ServerDetails(Struct, frozen=True, array_like=True):
    """The server's own id, and its page's port or 0 if that is not public. Fields may only be appended."""

    peer: Key
    page_port: Annotated[int, Meta(ge=0, le=65535)]
    capacity: Capacity | None = None


class PairingServer:
    """Waits for the founder that holds the code. It accepts one handover, and then sets `paired`.

    Args:
        accept: verifies and saves a handover; the founder is told of a P2PTrainError.
    """

    def __init__(self, code: PairingCode, details: ServerDetails, accept: Callable[[Handover], None]) -> None:
        self.paired = asyncio.Event()
        self._code, self._details, self._accept = code, details, accept
        self._runner = make_runner([web.post(PAIR_PATH, self._serve)], lambda _: False, public=(PAIR_PATH,))
        self._sockets = Sockets()
        self._listener: Listener | None = None

    @property
    def port(self) -> int:
        return self._listener.port if self._listener else 0

    async def start(self, host: str, port: int) -> None:
        """Start listening, or raise P2PTrainError."""
        identity = self._code.identity  # of its certificate, only the key counts
        context = tls.server_context(
            identity, tls.throwaway_membership(identity), lambda _: False, admits=True
        )
        await self._runner.setup()
        assert self._runner.server is not None
        self._listener = Listener(self._runner.server, context, self._sockets.add, Arrivals())
        self._listener.start(host, port)

    async def close(self) -> None:
        if self._listener is not None:
            await self._listener.close()
        await self._runner.cleanup()
        await self._sockets.closed(CLOSE_S)

    async def _serve(self, request: web.Request) -> web.Response:
        try:  # the token comes first, so that an outsider cannot make the server buffer or parse the rest
            async with asyncio.timeout(BODY_S):
                token = await request.content.readexactly(TOKEN_BYTES)
        except TimeoutError, asyncio.IncompleteReadError:
            raise web.HTTPForbidden from None
        if not hmac.compare_digest(token, self._code.token):
            raise web.HTTPForbidden
        handover = (await read_message(request, PairingRequest, REQUEST_BYTES_MAX)).handover
        try:
            if self.paired.is_set():
                raise RefusedError("it is already paired")
            if handover is not None:
                self._accept(handover)
                self.paired.set()
        except P2PTrainError as error:
            reason = "; ".join(filter(None, [explain(error), error.hint]))
            return web.Response(status=409, text=reason[:REASON_CHARS_MAX])
        return reply_with(self._details)


async def call_server(
    code: PairingCode, addresses: Iterable[str], handover: Handover | None = None
) -> tuple[ServerDetails, str]:
    """Ask the server that holds the code who it is, or hand over. Also return the address that answered.

    Raises:
        UnreachableError: no computer there proved that it holds the code. Nothing was sent to it.
        RefusedError: the server refused.
        RemoteProtocolError: its reply is malformed.
    """
    key, book, paths = code.identity.peer, AddressBook(partial(is_dialable, loopback=True)), LastPaths()
    if not book.learn(key, addresses):
        raise UnreachableError("its name has no address that can be dialled")
    body = code.token + msgspec.msgpack.encode(PairingRequest(handover))
    try:
        async with asyncio.timeout(STRANGER_S):
            connector = PeerConnector(book, tls.joining_context(), last=paths)
            status, reply = await ask_once(connector, key, PAIR_PATH, REPLY_BYTES_MAX, body)
    except aiohttp.ClientConnectorCertificateError:
        raise UnreachableError("the program there does not hold this pairing code") from None
    except CONNECTION_ERRORS as error:
        raise UnreachableError(explain(error)) from None
    if status != 200:
        reason = clean(reply.decode(errors="replace"), REASON_CHARS_MAX)
        raise RefusedError(
            f"it refused: {reason}" if status == 409 else "it does not understand this version"
        )
    path = paths.of(key)
    return decode(reply, ServerDetails), str(path.address) if path else ""
