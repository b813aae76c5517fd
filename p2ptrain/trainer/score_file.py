"""The one file in which a trainer leaves what it has found on the test data. Does not import torch."""

from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.system import durable

FILE = "last-test"


class Scores(Struct, frozen=True):
    """Each part says which weights it is of.

    card, card_weights: the result's scorecard, and the hash of its weights. A card without a hash goes with a
        test without one.
    test: an encoded `last_test.LastTest`, which only the release that wrote it can use.
    """

    card: Scorecard | None = None
    card_weights: str = ""
    test: bytes = b""


def read(folder: Path) -> Scores:
    """A file that is missing or damaged reads as empty."""
    try:
        return durable.read(folder / FILE, Scores, msgspec.msgpack) or Scores()
    except OSError:
        return Scores()


def card_of(folder: Path, weights: str | None) -> Scorecard | None:
    """Return the scorecard, if it is of the weights with this hash. None stands for untested weights."""
    if weights is None:
        return None
    scores = read(folder)
    return scores.card if scores.card_weights == weights else None


def write_card(folder: Path, card: Scorecard, weights: str) -> None:
    _write(folder, replace(read(folder), card=card if _is_finite(card) else None, card_weights=weights))


def write_test(folder: Path, test: bytes) -> None:
    _write(folder, replace(read(folder), test=test))


def _is_finite(card: Scorecard) -> bool:
    """The control API is JSON, which has no other numbers."""
    with suppress(msgspec.ValidationError):
        return bool(msgspec.json.decode(msgspec.json.encode(card), type=Scorecard))
    return False


def _write(folder: Path, scores: Scores) -> None:
    with suppress(OSError):  # the resource policy reports a full disk
        durable.write(folder / FILE, msgspec.msgpack.encode(scores))
