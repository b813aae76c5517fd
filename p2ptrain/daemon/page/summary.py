"""Members' signed accounts of the training, the few that every node keeps, and their consensus.

All lists hold the most senior witness first. A signed summary is:

0  64 the author's signature over `SUMMARY_DOMAIN`, the swarm id and the rest
64   … a `TrainingSummary` as msgpack
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import groupby
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.display.milestones import sentence_of
from p2ptrain.net.trust.certificates import MemberCertificate, Membership, check_member
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Natural, Number, Share, decode
from p2ptrain.protocol.types import PeerId, SwarmId, clean
from p2ptrain.system import durable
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

SIGN_EVERY_S = (16, 512)
"""A young swarm changes quickly, while an old one should cost little traffic (guess)."""

SPREAD_S = 60
"""The time for a summary to cross the swarm (guess)."""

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
    token_bytes: see `Progress`.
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
    token_bytes: Annotated[float, Meta(ge=0, le=1e3)] = 0.0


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

    def __init__(
        self,
        path: Path,
        membership: Membership,
        is_removed: Callable[[MemberCertificate], bool],
        stage: int = 1,
    ) -> None:
        self.founded = x509.load_der_x509_certificate(membership.root).not_valid_before_utc.timestamp()
        self._path = path
        self._root = membership.root
        # The curve of another stage is about other data, so its signature does not hold here.
        self.swarm = SwarmId(membership.swarm + bytes([stage] if stage > 1 else []))
        self._is_removed = is_removed
        self._held: list[SignedSummary] = []
        self._load()
        self._saved = self._held

    @property
    def held(self) -> list[SignedSummary]:
        """The summaries of members that are not revoked, the most senior first."""
        return [one for one in self._held if not self._is_removed(one.author)]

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
                durable.write(self._path, msgspec.msgpack.encode([one.raw for one in held]))
                self._saved = held

    def _load(self) -> None:
        try:
            saved = durable.read(self._path, list[bytes], msgspec.msgpack) or []
        except OSError as error:
            logger.warning("%s cannot be read, and will be fetched from members: %s", self._path, error)
            return
        self.merge(saved[:WITNESSES_MAX], float("inf"))  # the clock may not be set yet

    def _open(self, raw: bytes, now: float) -> SignedSummary | None:
        signature, data = raw[:64], raw[64:]
        try:
            summary = decode(data, TrainingSummary)
            author = check_member(self._root, summary.chain, datetime.fromtimestamp(summary.time, UTC))
        except RemoteProtocolError:
            return None
        times = [self.founded, *(point.time for point in summary.curve), summary.time, now + CLOCK_AHEAD_S]
        is_valid = len(raw) <= SUMMARY_BYTES_MAX and times == sorted(times) and not self._is_removed(author)
        if is_valid and verify(author.peer, signature, SUMMARY_DOMAIN + self.swarm + data):
            return SignedSummary(author, summary, raw)
        return None


Curve = Sequence[CurvePoint]


class AgreedProgress(Struct, frozen=True):
    """What the witnesses agree on; see `TrainingSummary`."""

    curve: tuple[CurvePoint, ...] = ()
    parameters: int = 0
    speedup: float | None = None
    is_finished: bool = False
    devices: tuple[str, ...] = ()
    milestones: dict[str, int] = {}
    sample: PublicSample | None = None
    token_bytes: float = 0.0


def agree(summaries: Sequence[TrainingSummary], now: float) -> AgreedProgress:
    """Take the consensus. A witness that has left keeps its vote on the time before it left."""
    if not summaries:
        return AgreedProgress()
    # The senior witness may be the only one that saw the start.
    start = min(summaries[0].curve[0].time, _median([one.curve[0].time for one in summaries]))
    newest = min(now, max(one.time for one in summaries))
    since = newest - absent_after_s(newest - start)
    present = [one for one in summaries if one.time >= since]
    end = max(start, _median([one.curve[-1].time for one in present]))
    curve = []
    for time in _grid(start, end):
        voters = [one for one in summaries if one.curve[0].time <= time and one.time >= min(time, since)]
        if points := [_at(one.curve, time) for one in voters]:
            accuracy = _optional_median([one.accuracy for one in points])
            curve.append(CurvePoint(time, _median([one.loss for one in points]), accuracy))
    return AgreedProgress(
        curve=tuple(curve),
        parameters=_median([one.parameters for one in summaries]),
        speedup=_optional_median([one.speedup for one in present]),
        is_finished=bool(_median([int(one.is_finished) for one in present])),
        devices=tuple(dict.fromkeys(clean(one.device, len(one.device)) for one in present if one.device)),
        milestones=_milestones(present),
        sample=next((one.sample for one in (*present, *summaries) if one.sample), None),
        token_bytes=_median([one.token_bytes for one in present]),
    )


def extend(agreed: Curve, own: Curve) -> tuple[CurvePoint, ...]:
    """Return a witness's curve: its own measurements, and the consensus for the times that it missed."""
    if not (times := [point.time for point in (*agreed, *own)]):
        return ()
    curve, before = [], -1
    for time in _grid(min(times), max(times)):
        known = [_at(one, time) for one in (own, agreed) if one and one[0].time <= time]
        recent = (point for point in known if point.time > before)
        curve.append(replace(next(recent, max(known, key=lambda point: point.time)), time=time))
        before = time
    return tuple(curve)


def measurements(curve: Curve) -> list[CurvePoint]:
    """Return the points that are news. A curve holds its value on every point until the next evaluation."""
    return [next(run) for _, run in groupby(curve, lambda point: (point.loss, point.accuracy))]


def sign_every_s(age_s: float) -> int:
    """Return how often witnesses sign once the swarm has trained for `age_s`."""
    return min(max(_spacing_s(4 * age_s), SIGN_EVERY_S[0]), SIGN_EVERY_S[1])


def absent_after_s(age_s: float) -> int:
    """Return how old a summary must be for its author to count as absent."""
    return 2 * sign_every_s(age_s) + SPREAD_S


def _median[N: (int, float)](values: Sequence[N]) -> N:
    """Return the median. Of an even number the most junior is left out, so that it cannot cause a tie."""
    odd = values if len(values) % 2 else values[:-1]
    return sorted(odd)[len(odd) // 2]


def _optional_median(values: Sequence[float | None]) -> float | None:
    """Like `_median`, for values that are not negative. None is a vote too, or one liar would decide."""
    median = _median([-1.0 if value is None else value for value in values])
    return None if median < 0 else median


def _milestones(summaries: Sequence[TrainingSummary]) -> dict[str, int]:
    """Return the milestones of the majority and of the senior witness, the oldest first."""
    found = {}
    for key in sorted({key for one in summaries for key in one.milestones if sentence_of(key)}):
        times = [one.milestones[key] for one in summaries if key in one.milestones]
        if key in summaries[0].milestones or 2 * len(times) > len(summaries):
            found[key] = min(_median(times), summaries[0].milestones.get(key, max(times)))
    return dict(sorted(found.items(), key=lambda item: item[1]))


def _spacing_s(span_s: float) -> int:
    return 1 << int(max(span_s, 0) // (CURVE_POINTS_MAX - 2)).bit_length()


def _grid(start: int, end: int) -> list[int]:
    """Return the times of a curve. They are multiples of a power of two, so thinning moves no point."""
    spacing = _spacing_s(end - start)
    return sorted({start, *range(start - start % spacing + spacing, end, spacing), end})


def _at(curve: Curve, time: int) -> CurvePoint:
    return curve[bisect_right(curve, time, key=lambda point: point.time) - 1]
