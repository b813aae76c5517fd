"""What members sign for the page to show: a sample, milestones, a speedup and their hardware.

Every node keeps a few, and the page shows their consensus. Its curve is that of `reporting/run_status/`.
All lists hold the most senior witness first. A signed showcase is:

0  64 the author's signature over `SHOWCASE_DOMAIN`, the swarm id and the rest
64   … a `Showcase` as msgpack
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from msgspec import Meta, Raw, Struct

from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.display.milestones import sentence_of
from p2ptrain.net.trust.certificates import MemberCertificate, Membership, check_member
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import Natural, decode
from p2ptrain.protocol.types import PeerId, SwarmId, clean
from p2ptrain.system import durable
from p2ptrain.trainer.process.messages import IMAGES_MAX, LabelledImage

SHOWCASE_DOMAIN = b"p2ptrain-summary-v1\0"

WITNESSES_MAX = 7
"""Enough to outvote three liars."""

SHOWCASE_BYTES_MAX = 56 * limits.KIB
"""Room for every field at its limit. Images take up to 32 KiB."""

SAMPLE_CHARS_MAX = 800
MILESTONES_MAX = 40
DEVICE_CHARS_MAX = 80

EPOCH_S = 2048
"""Showcases from one epoch count as equally new, so that signing more often does not win a place."""

CLOCK_AHEAD_S = 300
"""How far an author's clock may be ahead (guess)."""

SIGN_EVERY_S = (16, 512)
"""A young swarm changes quickly, while an old one should cost little traffic (guess)."""

SIGNINGS = 32
"""Between those limits, the period is the run's age divided by this, as a power of two."""

SPREAD_S = 60
"""The time for a showcase to cross the swarm (guess)."""

DIGEST_BYTES = 8
UnixTime = Annotated[int, Meta(ge=0, lt=1 << 34)]


class PublicSample(Struct, frozen=True):
    """The model's output without a prompt: text or images."""

    time: UnixTime
    text: Annotated[str, Meta(max_length=SAMPLE_CHARS_MAX)] = ""
    images: Annotated[tuple[LabelledImage, ...], Meta(max_length=IMAGES_MAX)] = ()


class Showcase(Struct, frozen=True, array_like=True):
    """The swarm's training as one member knows it. Fields may only be appended.

    chain: the author's certificates, valid at `time`.
    reserved: is not read. Stored ones have a value in this place.
    speedup: the speed of the swarm relative to the author's computer alone.
    device: the kind of hardware that the author trains on.
    milestones: when each was reached, by key.
    token_bytes: see `Progress`.
    """

    chain: bytes
    time: UnixTime
    reserved: Raw = Raw(b"\xc0")
    parameters: Natural = 0
    speedup: Annotated[float, Meta(ge=0, le=limits.PEERS_MAX)] | None = None
    is_finished: bool = False
    device: Annotated[str, Meta(max_length=DEVICE_CHARS_MAX)] = ""
    milestones: Annotated[dict[str, UnixTime], Meta(max_length=MILESTONES_MAX)] = {}
    sample: PublicSample | None = None
    token_bytes: Annotated[float, Meta(ge=0, le=1e3)] = 0.0


class SignedShowcase(Struct, frozen=True):
    """A verified showcase, with the bytes to pass on."""

    author: MemberCertificate
    showcase: Showcase
    raw: bytes

    @property
    def digest(self) -> bytes:
        return blake2b(self.raw, digest_size=DIGEST_BYTES).digest()


def seniority(member: MemberCertificate) -> tuple[int, PeerId]:
    """Sort earlier members first. Issuers assign slots, so a member cannot choose its place."""
    return member.slot, member.peer


def sign_showcase(identity: Identity, swarm: SwarmId, showcase: Showcase) -> bytes:
    data = msgspec.msgpack.encode(showcase)
    return identity.sign(SHOWCASE_DOMAIN + swarm + data) + data


class ShowcaseStore:
    """Keeps the showcases of the latest, most senior authors. The order of arrival makes no difference.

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
        # The showcase of another stage is about other data, so its signature does not hold here.
        self.swarm = SwarmId(membership.swarm + bytes([stage] if stage > 1 else []))
        self._is_removed = is_removed
        self._held: list[SignedShowcase] = []
        self._load()
        self._saved = self._held

    @property
    def held(self) -> list[SignedShowcase]:
        """The showcases of members that are not revoked, the most senior first."""
        return [one for one in self._held if not self._is_removed(one.author)]

    def merge(self, received: Iterable[bytes], now: float) -> None:
        """Add signed showcases. Invalid ones are skipped without blame, since clocks differ."""
        held = self.held
        opened = [self._open(raw, now) for raw in received if all(raw != one.raw for one in held)]
        by_age = sorted([*held, *filter(None, opened)], key=lambda one: (one.showcase.time, one.raw))
        newest = {one.author.peer: one for one in by_age}.values()
        ranked = sorted(newest, key=lambda one: (-(one.showcase.time // EPOCH_S), seniority(one.author)))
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

    def _open(self, raw: bytes, now: float) -> SignedShowcase | None:
        signature, data = raw[:64], raw[64:]
        try:
            showcase = decode(data, Showcase)
            author = check_member(self._root, showcase.chain, datetime.fromtimestamp(showcase.time, UTC))
        except RemoteProtocolError:
            return None
        times = [self.founded, showcase.time, now + CLOCK_AHEAD_S]
        is_valid = len(raw) <= SHOWCASE_BYTES_MAX and times == sorted(times) and not self._is_removed(author)
        if is_valid and verify(author.peer, signature, SHOWCASE_DOMAIN + self.swarm + data):
            return SignedShowcase(author, showcase, raw)
        return None


class AgreedProgress(Struct, frozen=True):
    """What the witnesses agree on; see `Showcase`."""

    parameters: int = 0
    speedup: float | None = None
    devices: tuple[str, ...] = ()
    milestones: dict[str, int] = {}
    sample: PublicSample | None = None
    token_bytes: float = 0.0


def agree(showcases: Sequence[Showcase], now: float, age_s: float) -> AgreedProgress:
    """Take the consensus of a run that has trained for `age_s`."""
    if not showcases:
        return AgreedProgress()
    since = min(now, max(one.time for one in showcases)) - absent_after_s(age_s)
    present = [one for one in showcases if one.time >= since]
    return AgreedProgress(
        parameters=_median([one.parameters for one in showcases]),
        speedup=_optional_median([one.speedup for one in present]),
        devices=tuple(dict.fromkeys(clean(one.device, len(one.device)) for one in present if one.device)),
        milestones=_milestones(present),
        sample=next((one.sample for one in (*present, *showcases) if one.sample), None),
        token_bytes=_median([one.token_bytes for one in present]),
    )


def sign_every_s(age_s: float) -> int:
    """Return how often witnesses sign once the swarm has trained for `age_s`."""
    period_s = 1 << int(max(age_s, 0) // SIGNINGS).bit_length()
    return min(max(period_s, SIGN_EVERY_S[0]), SIGN_EVERY_S[1])


def absent_after_s(age_s: float) -> int:
    """Return how old a showcase must be for its author to count as absent."""
    return 2 * sign_every_s(age_s) + SPREAD_S


def _median[N: (int, float)](values: Sequence[N]) -> N:
    """Return the median. Of an even number the most junior is left out, so that it cannot cause a tie."""
    odd = values if len(values) % 2 else values[:-1]
    return sorted(odd)[len(odd) // 2]


def _optional_median(values: Sequence[float | None]) -> float | None:
    """Like `_median`, for values that are not negative. None is a vote too, or one liar would decide."""
    median = _median([-1.0 if value is None else value for value in values])
    return None if median < 0 else median


def _milestones(showcases: Sequence[Showcase]) -> dict[str, int]:
    """Return the milestones of the majority and of the senior witness, the oldest first."""
    found = {}
    for key in sorted({key for one in showcases for key in one.milestones if sentence_of(key)}):
        times = [one.milestones[key] for one in showcases if key in one.milestones]
        if key in showcases[0].milestones or 2 * len(times) > len(showcases):
            found[key] = min(_median(times), showcases[0].milestones.get(key, max(times)))
    return dict(sorted(found.items(), key=lambda item: item[1]))
