"""Downloads a snapshot part by part, from the sources that the leader names, and tests its loss.

Parts that have arrived stay on the disk, so a download that breaks goes on from there, also after a restart.
"""

import math
from collections.abc import Callable
from enum import Enum, auto
from functools import partial

from p2ptrain.coordination.decline import is_ruined
from p2ptrain.coordination.shared_state import Transfer
from p2ptrain.protocol.effects import Accuse, Evaluate, Split
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Combined, Evaluated
from p2ptrain.protocol.limits import UPLOAD_MIN
from p2ptrain.protocol.messages import Offer
from p2ptrain.protocol.shared_effects import ReadShared
from p2ptrain.protocol.types import OWN, SNAPSHOT, BlobId, PeerId
from p2ptrain.strategies.diloco.history.evidence import Evidence, loss_limit
from p2ptrain.strategies.diloco.history.losses import TRAINING_EXAMPLES, is_repeated
from p2ptrain.strategies.diloco.history.sources import PULLS_MAX
from p2ptrain.strategies.diloco.messages import Holders, SnapshotOffer, bits_of, has_bit
from p2ptrain.strategies.diloco.state.member import USUAL_RATE, Member, Rank
from p2ptrain.strategies.diloco.state.rises import Measured, has_common_loss_risen, has_risen

PATIENT_RATE = USUAL_RATE / 6
"""Below this speed, the leader is asked for the rest of a part in place of its source."""

FAILURES_MAX = 8
"""Of the leader, in a row."""

WARY_S = 3600.0
"""So long after the loss has risen for all, different data excuse no rise. Otherwise members that have gone
back to their best weights would return to the spoilt ones, which have more work."""

BEATEN = 0.1
"""Without a goal in tokens, a rise within one run says little. Between two histories, this share does."""


class SnapshotTest(Enum):
    """What the test of a snapshot has found."""

    GOOD = auto()
    UNPROVEN = auto()
    """It is sound, but nothing bears its work out; or, in a comparison, the member's own are sound too."""
    SPOILT = auto()
    FAULTY = auto()
    """It seems spoilt, but so do weights that this GPU has found good before."""
    NOT_SENT = auto()


class SnapshotDownload:
    """One attempt to fetch and test a snapshot.

    `then` learns its outcome, unless it is cancelled. `best` returns the member's best weights.
    `report` tells the leader which parts are here.

    loss, own_loss: of the snapshot and of the member's weights; NaN until they have been measured.
    """

    def __init__(
        self,
        member: Member,
        best: Callable[[], Offer | None],
        leader: PeerId,
        offer: SnapshotOffer,
        evidence: Evidence,
        then: Callable[[SnapshotTest], None],
        report: Callable[[], None],
    ) -> None:
        self.offer = offer
        self.evidence = evidence
        self._member = member
        self._best = best
        self._leader = leader
        self._then: Callable[[SnapshotTest], None] | None = then
        self._report = report
        self._sources: dict[int, PeerId] = {}
        self._pulls: dict[int, PeerId] = {}
        self._failed: dict[PeerId, None] = {}
        self._failures = 0
        self._limit: float | None = None
        self.loss = self.own_loss = math.nan
        self._began = self._arrived = member.ctx.now
        self._resumed_bytes = self._done_bytes()
        self.is_downloading = True

    def start(self) -> None:
        """Evaluate the member's own weights, before they can improve during the download."""
        member = self._member
        for piece in filter(member.pieces.holds, self.offer.parts):
            member.pieces.keep(piece.blob, member.history.length)
        # With other data or buffers than the swarm's, the local weights may always look better here.
        is_unfair = not (member.ctx.manifest.has_comparable_losses or self._is_wary)
        is_unfair |= member.has_buffers and (self.evidence is Evidence.TRUSTED or not member.campaign_work)
        if member.serves or is_unfair or member.is_abandoned:
            self._on_own(None)
        elif member.long_work:  # the shared weights are far behind
            member.out.ask(Evaluate("", (OWN,)), Evaluated, self._on_own)
        else:
            self._read((), lambda _: None)
            member.out.ask(Evaluate("", (OWN, SNAPSHOT)), Evaluated, self._on_own)

    @property
    def _is_wary(self) -> bool:
        return self._member.ctx.now - self._member.health.common_rise_at < WARY_S

    def cancel(self) -> None:
        self._then = None

    @property
    def held(self) -> bytes:
        return bits_of([at for at, one in enumerate(self.offer.parts) if self._member.pieces.holds(one)])

    def transfer(self) -> Transfer:
        done = self._done_bytes()
        size = sum(one.size_bytes for one in self.offer.parts)
        if done <= self._resumed_bytes:
            return Transfer(done, size)
        return Transfer(
            done, size, (size - done) * (self._arrived - self._began) / (done - self._resumed_bytes)
        )

    def _done_bytes(self) -> int:
        return sum(one.size_bytes for one in self.offer.parts if self._member.pieces.holds(one))

    # -- downloading -----------------------------------------------------------------------------------

    def on_holders(self, message: Holders) -> None:
        if message.snapshot == self.offer.position.digest:
            parts = range(len(self.offer.parts))
            self._sources = {
                at: one.peer for one in message.holders for at in parts if has_bit(one.parts, at)
            }
            self._go_on()

    def _go_on(self) -> None:
        member = self._member
        if self._then is None or not self.is_downloading:
            return None
        missing = [at for at, one in enumerate(self.offer.parts) if not member.pieces.holds(one)]
        if not missing and self._limit is not None:
            self.is_downloading = False
            return self._test()
        if self._failures >= FAILURES_MAX:
            return self._end(SnapshotTest.NOT_SENT)
        for at in missing:
            if at in self._sources and at not in self._pulls and len(self._pulls) < PULLS_MAX:
                self._pull(at)
        return None

    def _pull(self, at: int) -> None:
        member, piece = self._member, self.offer.parts[at]
        source = self._pulls[at] = self._leader if self._sources[at] in self._failed else self._sources[at]
        timeout_s = 30 + piece.size_bytes / (UPLOAD_MIN if source == self._leader else PATIENT_RATE)
        member.pieces.pull(piece, [source], timeout_s, member.history.length, partial(self._on_pulled, at))

    def _on_pulled(self, at: int, has_arrived: bool) -> None:
        source = self._pulls.pop(at)
        if has_arrived:
            self._failures = 0
            self._arrived = self._member.ctx.now
            if self._then is not None:
                self._report()
            self._go_on()
        elif source == self._leader:
            # The next `Holders` goes on, so that one short outage does not use up all attempts.
            self._failures += 1
        else:
            self._failed[source] = None

    # -- testing ---------------------------------------------------------------------------------------

    def _read(self, parts: tuple[BlobId, ...], then: Callable[[Combined | None], None]) -> None:
        """Load a snapshot's parts, or else the shared weights, into the slot `SNAPSHOT`.

        The slot is borrowed from `Progress`, so its evaluation must be requested at once.
        """
        self._member.borrow_slot()
        self._member.out.ask(ReadShared("", SNAPSHOT, next(iter(parts), None), parts), Combined, then)

    def _on_own(self, reply: Evaluated | None) -> None:
        self._limit = math.inf
        if reply is not None and all(map(math.isfinite, reply.losses)):
            growth = self.offer.position.work / max(1, self._member.campaign_work)
            self._limit = loss_limit(self.evidence, reply.losses, reply.errors[0], growth)
            # Each verdict needs all of the member's weights to agree with it.
            self.own_loss = min(reply.losses) if self.evidence is Evidence.COMPARISON else max(reply.losses)
        self._go_on()

    def _test(self) -> None:
        if self._member.serves:
            return self._end(SnapshotTest.GOOD)
        return self._evaluate(Evaluate("", (SNAPSHOT,)), self._on_evaluated)

    def _evaluate(self, effect: Evaluate, then: Callable[[Evaluated | None], None]) -> None:
        member = self._member

        def on_read(reply: Combined | None) -> None:
            if reply is None and self._then is not None:
                detail = "a snapshot that does not fit the model"
                member.out.add(Accuse(self._leader, Offence.BAD_WEIGHTS, detail))
                self._end(SnapshotTest.SPOILT)

        self._read(tuple(one.blob for one in self.offer.parts), on_read)
        member.out.ask(effect, Evaluated, then)

    def _on_evaluated(self, reply: Evaluated | None) -> None:
        if reply is None or self._then is None:
            return self._end(SnapshotTest.NOT_SENT)
        self.loss = reply.losses[0]
        theirs = Measured(self.loss, self.offer.position.progress)
        own = Measured(self.own_loss, self._member.history.tip.progress + self._member.long_work)
        if not math.isfinite(self.loss):
            return self._end_if_gpu_is_sound(SnapshotTest.SPOILT)
        if math.isnan(own.loss):  # there is nothing to compare with
            return self._end(
                SnapshotTest.UNPROVEN if self.evidence is Evidence.COMPARISON else SnapshotTest.GOOD
            )
        is_comparison = self.evidence is Evidence.COMPARISON
        worse, better = (own, theirs) if is_comparison else (theirs, own)
        if self._is_spoilt(worse, better):
            trained = Evaluate("", (SNAPSHOT, OWN), Split.TRAINING, TRAINING_EXAMPLES)
            return self._evaluate(trained, self._on_confirmed)
        return self._end_sound()

    def _is_spoilt(self, worse: Measured, better: Measured) -> bool:
        """Return whether the validation losses speak for giving up the worse weights at once.

        A trusted server's weights are taken first, since only training shows whether a rise heals, and earns
        an untrusted member its vote.
        """
        member = self._member
        manifest = member.ctx.manifest
        has_risen_again = self._is_wary and has_common_loss_risen(manifest, worse, better)
        if member.rank(self._leader) is Rank.TRUSTED_SERVER and self.evidence is not Evidence.COMPARISON:
            return bool(member.rank(member.ctx.me)) and (
                has_risen_again or is_ruined(worse.loss, better.loss)
            )
        is_beaten = not manifest.tokens and worse.loss > better.loss + BEATEN * abs(better.loss)
        return is_beaten or has_risen_again or has_risen(manifest, worse, better)

    def _on_confirmed(self, reply: Evaluated | None) -> None:
        """End with the outcome that the training losses bear out.

        Weights that have overfitted are worse only on the validation data.
        """
        theirs, own = reply.losses if reply else (math.nan, math.nan)
        if self.evidence is Evidence.COMPARISON:
            return self._end_sound() if own < theirs else self._end_if_gpu_is_sound(SnapshotTest.GOOD)
        return self._end_sound() if theirs < own else self._end_if_gpu_is_sound(SnapshotTest.SPOILT)

    def _end_sound(self) -> None:
        assert self._limit is not None
        is_borne_out = self.evidence is not Evidence.COMPARISON and self.loss <= self._limit
        self._end(SnapshotTest.GOOD if is_borne_out else SnapshotTest.UNPROVEN)

    def _end_if_gpu_is_sound(self, outcome: SnapshotTest) -> None:
        member = self._member
        best = self._best()

        def on_evaluated(reply: Evaluated | None) -> None:
            # A file that is gone says nothing about the GPU.
            is_sound = reply is None or is_repeated(member.ctx.manifest, reply.losses[0], best)
            self._end(outcome if is_sound else SnapshotTest.FAULTY)

        if self._then is not None:
            member.out.ask(Evaluate("", (best.blob if best else OWN,)), Evaluated, on_evaluated)

    def _end(self, outcome: SnapshotTest) -> None:
        then = self._then
        self._then = None
        if then is not None:
            then(outcome)
