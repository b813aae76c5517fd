"""Asks a member what it holds of the model.

POST /model    a `Question` -> an `Answer`; the files that it names are served like any blob

Neither is signed. Whoever can evaluate weights does so before using them.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

from msgspec import Meta, Struct

from p2ptrain.control.overview import Outcome
from p2ptrain.home.kept import Held
from p2ptrain.net.admission.succession import COPIES_MAX
from p2ptrain.net.reach.client import Requester
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Natural, Offer
from p2ptrain.protocol.types import PeerId


class Question(Struct, frozen=True, array_like=True):
    """Fields may only be appended.

    outcome: how the run has ended for the asker, if it offers that.
    wants_newest: whether it is about to fetch the newest model. A member may have to write that first.
    """

    outcome: Outcome | None = None
    wants_newest: bool = False


class Answer(Struct, frozen=True, array_like=True):
    """Fields may only be appended.

    copies: the best weights that it keeps, in this `stage`.
    outcome: the one that a server has taken, or any other member's own.
    is_copying: whether a server is still fetching the files of that.
    newest: its newest model, if that was wanted.
    """

    stage: Natural
    copies: Annotated[tuple[Offer, ...], Meta(max_length=COPIES_MAX)] = ()
    outcome: Outcome | None = None
    is_copying: bool = False
    newest: Held | None = None


MODEL = Endpoint(
    "/model", Question, Answer, 40 * limits.KIB, per_s=8.0, at_once=24, question_bytes_max=4 * limits.KIB
)


async def ask(requester: Requester, peer: PeerId, question: Question) -> Answer | None:
    """Return None if no answer came, or one that cannot be read."""
    with suppress(P2PTrainError):
        return await MODEL.ask(requester, peer, question)
    return None


def answering(
    stage: int,
    copies: Callable[[], tuple[Offer, ...]],
    outcome: Callable[[PeerId, Outcome | None], tuple[Outcome | None, bool]],
    newest: Callable[[], Held | None],
) -> Callable[[PeerId, Question], Answer]:
    """Join the three parts of an answer."""

    def answer(peer: PeerId, question: Question) -> Answer:
        taken, is_copying = outcome(peer, question.outcome)
        return Answer(stage, copies(), taken, is_copying, newest() if question.wants_newest else None)

    return answer
