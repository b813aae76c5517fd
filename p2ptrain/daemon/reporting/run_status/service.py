"""Watches the node, keeps the account of its run up to date, and stores it."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable

from msgspec.structs import replace

from p2ptrain.control.run import LOSS_MAX, Average, RunPoint, RunRollback
from p2ptrain.coordination.different_data.scores import Overall
from p2ptrain.daemon.reporting.run_status import curve, exchange
from p2ptrain.daemon.reporting.run_status.own_status import OwnStatus
from p2ptrain.daemon.reporting.run_status.roster import AWAY_MAX, Roster
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.display.run_status import SEARCHES
from p2ptrain.home import account, snapshots
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import NodeView, State
from p2ptrain.protocol.caveats import KINDS
from p2ptrain.protocol.types import PeerId, Seconds, peer_text
from p2ptrain.protocol.version import PROTOCOL

EVERY_S: Seconds = 3.0
SAVE_EVERY_S: Seconds = 600.0

WORK_MAX = 2**62


class RunStatusService:
    """Sets `ProgressTracker.account`. Build it before listening.

    Args:
        trusted: returns the founder, the owners and the servers that may admit members.
        exchanges: counts the times that others' weights were mixed into those here.
    """

    def __init__(
        self, parts: Components, trusted: Callable[[], tuple[PeerId, ...]], exchanges: Callable[[], int]
    ) -> None:
        self._parts = parts
        self._node = parts.driver.node
        self._manifest = manifest = self._node.setup.manifest
        self._is_search = manifest.strategy in SEARCHES
        self._trusted = trusted
        self._exchanges = exchanges
        self._stage = parts.folder.stage()
        saved = account.read(parts.folder)
        if saved.stage != self._stage:
            members = tuple(replace(one, samples=0, caveats=()) for one in saved.members)
            saved = replace(saved, stage=self._stage, members=members, delivered=None)
        self._account = replace(
            saved,
            example_tokens=manifest.example_tokens,
            keeps_history=manifest.has_history,
            is_founder=parts.folder.root() is not None,
        )
        self._status = OwnStatus(parts)
        self._roster = Roster(parts.here, saved.members)
        self._curve = curve.Curve(self._stage, saved.curve, saved.rollbacks)
        self._losses = curve.Losses()
        self._slots = {parts.here: parts.network.membership.member.slot}
        self._sees_the_start = self._account.is_founder and not parts.progress.view().steps
        self._rollbacks = 0
        self._caveats_at: object = None
        self._kinds: tuple[str, ...] = ()
        self._delivery: object = None if manifest.has_history else 0
        self._exchange = exchange.Exchange(parts.network.transport, self._past)
        parts.network.transport.add_routes(self._exchange.routes())

    async def watch(self) -> None:
        """Observe and save until cancelled."""
        save_at = loop_time() + SAVE_EVERY_S
        try:
            while True:
                self._observe()
                if loop_time() >= save_at:
                    save_at = loop_time() + SAVE_EVERY_S
                    await asyncio.to_thread(account.store, self._parts.folder, self._account)
                await asyncio.sleep(EVERY_S)
        finally:
            self._observe_delivery(wall_clock().timestamp())
            account.store(self._parts.folder, self._account)

    async def listen(self) -> None:
        """Fetch what was missed, until cancelled: from trusted neighbours, or else from the most senior."""
        connected: set[PeerId] = set()
        trusted: list[PeerId] = []
        while True:
            await asyncio.sleep(EVERY_S)
            now_connected = self._roster.rows.keys() & self._parts.network.transport.connected
            if now_connected != connected:  # it takes long to read all certificates
                connected = now_connected
                trusted = [peer for peer in self._trusted() if peer in connected]
            sources = trusted or sorted(connected, key=self._seniority)[:1]
            if heard := await self._exchange.fetch(sources, self._stage):
                self._hear(heard[1], is_trusted=heard[0] in trusted)

    # -- what this node sees ---------------------------------------------------------------------------

    def _observe(self) -> None:
        parts = self._parts
        now = loop_time()
        unix_time = wall_clock().timestamp()
        view = self._node.view(now, with_peers=False)
        if view.state == State.LEFT:
            return
        refused = parts.network.versions.to_announce()
        status = replace(self._status.observe(view, now), protocol=PROTOCOL, refused=refused)
        status = replace(status, caveats=self._own_caveats(view))
        parts.network.announce(status=status)
        self._roster.observe(self._node, now, unix_time)
        self._roster.thin(parts.network.manager.revokes)
        for peer in self._slots.keys() - self._roster.rows.keys() - {parts.here}:
            del self._slots[peer]
        self._observe_rollbacks(view)
        self._observe_loss(view, unix_time)
        self._observe_delivery(unix_time)
        parts.progress.account = self._account = replace(
            self._account,
            members=self._roster.members(),
            kept_percent=kept.percent if (kept := self._node.context.shared_state.kept) else None,
            curve=self._curve.points,
            rollbacks=self._curve.rollbacks,
            caveats=self._caveats(),
            average=self._average(unix_time),
        )

    def _average(self, unix_time: float) -> Average | None:
        last = self._node.context.shared_state.average
        if last is None or not math.isfinite(last.before + last.after):
            return None
        return Average(unix_time - (loop_time() - last.at), peer_text(last.partner), last.before, last.after)

    def _own_caveats(self, view: NodeView) -> tuple[str, ...]:
        """Read them only when they may have changed, since they are on disk."""
        if (occasion := (view.state, view.loss is None, view.test_loss)) != self._caveats_at:
            self._caveats_at, self._kinds = occasion, self._parts.progress.caveats
        return self._kinds

    def _caveats(self) -> tuple[str, ...]:
        """Return the caveats of the members that have trained. A visitor's count only if most have them."""
        rows = {peer: one for peer, one in self._roster.rows.items() if one.samples}
        brief = self._node.context.shared_state.brief
        claims = Counter(code for one in rows.values() for code in set(one.caveats))
        known = {code for peer, one in rows.items() if not brief.is_visitor(peer) for code in one.caveats}
        return tuple(code for code in KINDS if code in known or 2 * claims[code] > len(rows))

    def _observe_delivery(self, unix_time: float) -> None:
        shared_state = self._node.context.shared_state
        delivery = shared_state.delivered_at if self._manifest.has_history else self._exchanges()
        if delivery != self._delivery:
            self._delivery = delivery
            age_s = 0.0 if shared_state.delivered_at is None else loop_time() - shared_state.delivered_at
            self._account = replace(
                self._account, delivered=unix_time - age_s, reached_server=shared_state.reached_server
            )

    def _observe_rollbacks(self, view: NodeView) -> None:
        if view.rollbacks == self._rollbacks:
            return
        self._rollbacks = view.rollbacks
        self._losses = curve.Losses()
        unit = self._manifest.example_tokens or 1
        found = []
        for one in snapshots.read(self._parts.folder).rollbacks:
            # Without a goal in tokens, the curve goes by all that was trained, which never goes back.
            work = (one.work - one.surplus) * unit if self._manifest.swarm_steps else self._work(view)
            found.append(RunRollback(one.at, self._stage, work, one.lost * unit, one.by is None))
        self._curve.roll_back(found)

    def _observe_loss(self, view: NodeView, unix_time: float) -> None:
        reported: dict[PeerId, float] = {}
        accuracies = {view.loss: view.accuracy}
        # Whoever trains after the end does so for a model of its own.
        states = ("finished",) if self._parts.progress.outcome else ("training", "finished")
        for peer, row in self._roster.rows.items():
            entry = self._node.reports.of(peer)
            if entry and row.is_online and row.state in states:
                report = entry.report.message
                reported[peer] = report.offer.loss if self._is_search and report.offer else report.loss
                accuracies[report.loss] = report.accuracy
        is_first = not any(one.stage == self._stage for one in self._curve.points)
        is_current = view.state != State.TRAINING or view.is_current or not self._manifest.has_history
        has_news = self._losses.observe(reported) or (
            view.state == State.FINISHED and view.overall is not None
        )
        if has_news and is_current and (work := self._work(view)):
            overall = self._overall(view)
            loss = overall.loss if overall else self._loss(reported)
            accuracy = overall.accuracy if overall else accuracies.get(loss)
        elif is_first and self._sees_the_start and view.loss is not None:
            work, loss, accuracy = 0, view.loss, view.accuracy
        else:
            return
        is_share = accuracy is not None and 0 <= accuracy <= 1
        point = RunPoint(unix_time, self._stage, work, loss, accuracy if is_share else None)
        is_repeat = not is_first and point.loss == self._curve.points[-1].loss  # it would draw a plateau
        if abs(point.loss) <= LOSS_MAX and not is_repeat:
            self._curve.add(point)

    def _overall(self, view: NodeView) -> Overall | None:
        return (
            view.overall if view.state == State.FINISHED else self._node.context.scores.overall(loop_time())
        )

    def _loss(self, reported: dict[PeerId, float]) -> float:
        """Return the loss that stands for the whole swarm.

        Without a history a newcomer has its own weights at first, so seniority must decide, not news.
        """
        losses = self._losses.current if self._manifest.has_history else reported
        by_seniority = [losses[peer] for peer in sorted(losses, key=self._seniority)]
        return min(by_seniority[: curve.WITNESSES_MAX]) if self._is_search else curve.agreed(by_seniority)

    def _work(self, view: NodeView) -> int:
        manifest = self._manifest
        if manifest.swarm_steps:
            return min(view.swarm_step * manifest.step_tokens, WORK_MAX)
        examples = sum(one.samples for one in self._roster.rows.values())
        return min(examples * (manifest.example_tokens or 1), WORK_MAX)

    def _seniority(self, peer: PeerId) -> tuple[int, PeerId]:
        if peer not in self._slots and (slot := self._parts.network.contacts.slot_of(peer)) is not None:
            self._slots[peer] = slot
        return self._slots.get(peer, WORK_MAX), peer

    # -- what others have seen -------------------------------------------------------------------------

    def _past(self) -> exchange.Past:
        away = tuple(one for one in self._roster.members() if not one.is_online)
        points = self._curve.points[-exchange.POINTS_MAX :]
        return exchange.Past(self._stage, points, self._curve.rollbacks, away[:AWAY_MAX])

    def _hear(self, past: exchange.Past, *, is_trusted: bool) -> None:
        """Take in what another member remembers of the run.

        An untrusted member can only fill gaps in the curve, and not on a server, which shows the page.
        """
        serves = self._node.state is State.SERVING
        if serves and not is_trusted:
            return
        if is_trusted:
            self._roster.hear(past.away, wall_clock().timestamp())
            self._curve.roll_back(past.rollbacks)
        if is_trusted and not serves:
            self._curve.adopt(past.curve)
        else:
            self._curve.fill(past.curve)
