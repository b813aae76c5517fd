"""One question that members ask each other over HTTP: its types, its sizes and its rate, stated once.

Both directions are msgpack. An endpoint without a question is a GET, and any other a POST. A member gets 429
beyond its rate, 400 for a question that cannot be read, and 404 if there is no answer.
"""

from collections.abc import Callable
from dataclasses import dataclass
from types import NoneType
from typing import cast

import msgspec
from aiohttp import web

from p2ptrain.net.channel.server import peer_of, throttle
from p2ptrain.net.reach.client import Requester, ask, read_message, reply_with
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError, UnreachableError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.rate_limit import Buckets
from p2ptrain.protocol.types import PeerId


@dataclass(frozen=True)
class Endpoint[Question, Answer]:
    """A path, with the types of its question and its answer.

    bytes_max: of an answer, and of a question unless that has a limit of its own.
    per_s, at_once: the questions that one member may ask.
    """

    path: str
    question: type[Question]
    answer: type[Answer]
    bytes_max: int
    per_s: float
    at_once: int
    question_bytes_max: int = 0

    @property
    def _method(self) -> str:
        return "GET" if self.question is NoneType else "POST"

    def new_rates(self) -> Buckets:
        return Buckets(self.per_s, self.at_once, limits.PEERS_MAX)

    def route(
        self, answer: Callable[[PeerId, Question], Answer | None], rates: Buckets | None = None
    ) -> web.RouteDef:
        """Serve the answers. Routes that are given the same `rates` count their questions together."""
        buckets = self.new_rates() if rates is None else rates

        async def serve(request: web.Request) -> web.StreamResponse:
            throttle(buckets, request)
            question = cast("Question", None)
            if self._method == "POST":
                bytes_max = self.question_bytes_max or self.bytes_max
                question = await read_message(request, self.question, bytes_max)
            try:
                found = answer(peer_of(request), question)
            except RemoteProtocolError:
                raise web.HTTPBadRequest from None  # not an offence: a wrong clock is enough to cause it
            if found is None:
                raise web.HTTPNotFound
            return reply_with(found)

        return web.RouteDef(
            self._method, self.path, serve, {"allow_head": False} if self._method == "GET" else {}
        )

    async def ask(self, requester: Requester, peer: PeerId, question: Question) -> Answer | None:
        """Return a member's answer, or None if it has none.

        Raises:
            UnreachableError: it did not reply, or refused the question.
            RemoteProtocolError: its answer is too long, or cannot be read.
        """
        data = msgspec.msgpack.encode(question) if self._method == "POST" else None
        reply = await ask(requester, self._method, peer, self.path, data=data, bytes_max=self.bytes_max)
        if reply.status == 404:
            return None
        if reply.status != 200:
            raise UnreachableError(f"status {reply.status}")
        return decode(reply.body, self.answer)
