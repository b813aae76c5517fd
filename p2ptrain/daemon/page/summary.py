"""A member's signed account of the swarm's training, and the few such accounts that every node keeps.

0  64 the author's signature over `SUMMARY_DOMAIN`, the swarm id and the rest
64   … a `TrainingSummary` as msgpack
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from msgspec import Meta, Struct

from p2ptrain.daemon.logs import logger
from p2ptrain.net.trust.certificates import MemberCertificate, Membership, check_member
from p2ptrain.net.trust.identity import Identity, verify, write_private
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Natural, Number, Share
from p2ptrain.protocol.types import PeerId, SwarmId
from p2ptrain.trainer.process.messages import IMAGES_MAX, LabelledImage

SUMMARY_DOMAIN = b"p2ptrain-summary-v1\0"

WITNESSES_MAX = 7
"""Enough to outvote three liars."""

SUMMARY_BYTES_MAX = 56 * limits.KIB
"""Room for every field at its limit. Images take up to 32 KiB."""

CURVE_POINTS_MAX = 128
SAMPLE_CHARS_MAX = 800
MILESTONES_MAX = 40
DEVICE_CHARS_MAX = 80

EPOCH_S = 2048
"""Summaries from one epoch count as equally new, so that signing more often does not win a place."""

CLOCK_AHEAD_S = 300
"""How far an author's clock may be ahead (guess)."""

DIGEST_BYTES = 8
UnixTime = Annotated[int, Meta(ge=0, lt=1 << 34)]


class CurvePoint(Struct, frozen=True, array_like=True):
    """The model's quality on validation data."""

    time: UnixTime
    loss: Number
    accuracy: Share | None = None


class PublicSample(Struct, frozen=True):
    """The model's output without a prompt: text or images."""

    time: UnixTime
    text: Annotated[str, Meta(max_length=SAMPLE_CHARS_MAX)] = ""
    images: Annotated[tuple[LabelledImage, ...], Meta(max_length=IMAGES_MAX)] = ()


class TrainingSummary(Struct, frozen=True, array_like=True):
    """The swarm's training as one member knows it. Fields may only be appended.

    chain: the author's certificates, valid at `time`.
    curve: since the swarm started, including what the author learnt from earlier summaries.
    speedup: the speed of the swarm relative to the author's computer alone.
    device: the kind of hardware that the author trains on.
    milestones: when each was reached, by key.
    """

    chain: bytes
    time: UnixTime
    curve: Annotated[tuple[CurvePoint, ...], Meta(min_length=1, max_length=CURVE_POINTS_MAX)]
    parameters: Natural = 0
    speedup: Annotated[float, Meta(ge=0, le=limits.PEERS_MAX)] | None = None
    is_finished: bool = False
    device: Annotated[str, Meta(max_length=DEVICE_CHARS_MAX)] = ""
    milestones: Annotated[dict[str, UnixTime], Meta(max_length=MILESTONES_MAX)] = {}
    sample: PublicSample | None = None


class SignedSummary(Struct, frozen=True):
    """A verified summary, with the bytes to pass on."""

    author: MemberCertificate
    summary: TrainingSummary
    raw: bytes

    @property
    def digest(self) -> bytes:
        return blake2b(self.raw, digest_size=DIGEST_BYTES).digest()


def seniority(member: MemberCertificate) -> tuple[int, PeerId]:
    """Sort earlier members first. Issuers assign slots, so a member cannot choose its place."""
    return member.slot, member.peer


def sign_summary(identity: Identity, swarm: SwarmId, summary: TrainingSummary) -> bytes:
    data = msgspec.msgpack.encode(summary)
    return identity.sign(SUMMARY_DOMAIN + swarm + data) + data


class SummaryStore:
    """Keeps the summaries of the latest, most senior authors. The order of arrival makes no difference.

    Attributes:
        founded: the Unix time before which the swarm cannot have trained.
    """

    def __init__(self, path: Path, membership: Membership, revokes: Callable[[PeerId], bool]) -> None:
        self.founded = x509.load_der_x509_certificate(membership.root).not_valid_before_utc.timestamp()
        self._path = path
        self._root, self._swarm = membership.root, membership.swarm
        self._revokes = revokes
        self._held: list[SignedSummary] = []
        self._load()
        self._saved = self._held

    @property
    def held(self) -> list[SignedSummary]:
        """The summaries of members that are not revoked, the most senior first."""
        return [one for one in self._held if self._trusts(one.author)]

    def merge(self, received: Iterable[bytes], now: float) -> None:
        """Add signed summaries. Invalid ones are skipped without blame, since clocks differ."""
        held = self.held
        opened = [self._open(raw, now) for raw in received if all(raw != one.raw for one in held)]
        by_age = sorted([*held, *filter(None, opened)], key=lambda one: (one.summary.time, one.raw))
        newest = {one.author.peer: one for one in by_age}.values()
        ranked = sorted(newest, key=lambda one: (-(one.summary.time // EPOCH_S), seniority(one.author)))
        self._held = sorted(ranked[:WITNESSES_MAX], key=lambda one: seniority(one.author))

    @property
    def is_saved(self) -> bool:
        return self._saved == self._held

    def save(self) -> None:
        """Write any changes. After a failure, the next call tries again."""
        if (held := self._held) != self._saved:
            with suppress(OSError):  # the resource policy reports a full disk
                write_private(self._path, msgspec.msgpack.encode([one.raw for one in held]))
                self._saved = held

    def _load(self) -> None:
        try:
            saved = msgspec.msgpack.decode(self._path.read_bytes(), type=list[bytes])
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as error:
            logger.warning("%s cannot be read, and will be fetched from members: %s", self._path, error)
            return
        self.merge(saved[:WITNESSES_MAX], float("inf"))  # the clock may not be set yet

    def _trusts(self, member: MemberCertificate) -> bool:
        return not (self._revokes(member.peer) or (member.issuer and self._revokes(member.issuer)))

    def _open(self, raw: bytes, now: float) -> SignedSummary | None:
        signature, data = raw[:64], raw[64:]
        try:
            summary = msgspec.msgpack.decode(data, type=TrainingSummary)
            author = check_member(self._root, summary.chain, datetime.fromtimestamp(summary.time, UTC))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, RemoteProtocolError):
            return None
        times = [self.founded, *(point.time for point in summary.curve), summary.time, now + CLOCK_AHEAD_S]
        is_valid = len(raw) <= SUMMARY_BYTES_MAX and times == sorted(times) and self._trusts(author)
        if is_valid and verify(author.peer, signature, SUMMARY_DOMAIN + self._swarm + data):
            return SignedSummary(author, summary, raw)
        return None
