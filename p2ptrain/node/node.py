"""The node: `handle(now, input) -> list[effect]` routes each input to the component responsible."""

from collections.abc import Callable
from itertools import compress
from typing import Any, cast

from msgspec.structs import replace

from p2ptrain.coordination.contract import Learned, PeerMessage
from p2ptrain.coordination.outer import NEWS
from p2ptrain.coordination.result import Result
from p2ptrain.coordination.shared_state import PAUSE_MAX_S, STOP_MAX_S
from p2ptrain.membership import membership, report_gossip, step_count
from p2ptrain.membership.directory import Members, SignedContact
from p2ptrain.membership.report_gossip import ReportGossip
from p2ptrain.membership.report_store import WORST, ReportStore, SignedReport
from p2ptrain.node.checkpoints import (
    CHECKPOINT_MAX_S,
    CHECKPOINT_TIMER,
    SAVE_NOW,
    CheckpointSchedule,
    schedule_checkpoint,
)
from p2ptrain.node.lifecycle import NodeView, PeerView, State, Trigger, default_reason
from p2ptrain.node.requests import Then
from p2ptrain.node.runner import STRATEGY_TIMER, NodeSetup, StrategyRunner
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import TRAIN_TAG, Effect, Halt, Note, Send, SetTimer, Sign, Split
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import MOVES, Contact, Leave, Move, News, Report, Steps
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId, Seconds, clean, peer_text, remember, short

__all__ = ["Node", "NodeSetup"]

_DEPARTURE_TIMER = "departure"

_NUDGE = inputs.TimerFired("")
"""Lets the strategy notice a change in its context."""

METRICS_KEPT = 256
"""A report may repeat the loss of weights that were evaluated so many others ago."""


class Node(StrategyRunner):
    """One member of one swarm."""

    def __init__(self, setup: NodeSetup, members: Members | None = None) -> None:
        super().__init__(setup, members)
        self._saves = CheckpointSchedule()
        self._hands_over = False
        self._waiting_trainer: inputs.TrainerReady | None = None
        self._gossip = ReportGossip(setup.spread, setup.me, self._rng, self._reports, self._membership)

    def handle(self, now: Seconds, event: Input) -> list[Effect]:
        """Return the effects of one input, in order. Never blocks, and never raises because of a peer."""
        self.context.now = now
        if self.state is State.LEFT:
            return []
        effects = ROUTES[type(event)](self, event)
        if self._departure is not None and not self._owes:
            return [*effects, *self._depart()]
        return effects

    @property
    def reports(self) -> ReportStore:
        """The newest known report of each member."""
        return self._reports

    @property
    def members(self) -> tuple[PeerId, ...]:
        """All members, including this node, sorted."""
        return self._membership.members

    @property
    def bootstraps(self) -> list[PeerId]:
        """The members that do not train, sorted."""
        return [peer for peer in self.members if not self._membership.trains(peer)]

    @property
    def work(self) -> int:
        """The steps in the weights here, which under `diloco` are those of all members; 0 if not known."""
        return (self.context.shared_state.steps or 0) if self._setup.manifest.has_history else self._run.step

    @property
    def setup(self) -> NodeSetup:
        return self._setup

    @property
    def own_contact(self) -> bytes | None:
        """This node's signed contact, or None until it is signed."""
        return self._membership.own_contact

    def signed_contact(self, peer: PeerId) -> bytes | None:
        """Return a member's newest contact as it signed it, if one is known."""
        return self._membership.signed_contact(peer)

    def reachable(self, now: Seconds) -> list[PeerId]:
        """Return the other members that are not known to be offline, sorted."""
        return self._membership.others(now)

    def admits(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether a peer may connect: it is neither banned nor serving a penalty."""
        return self._reputation.admits(peer, now)

    def trusts(self, peer: PeerId, now: Seconds) -> bool:
        """Return whether a peer's reports are trusted."""
        return self._reputation.believes(peer, now)

    def view(self, now: Seconds, *, with_peers: bool = True) -> NodeView:
        """Return a status snapshot. `with_peers=False` skips listing and counting peers, which is slow."""
        last, tested, me = self._run.report, self._ending.tested, self._setup.me
        others = (peer for peer in self.members if peer != me) if with_peers else ()
        is_idle = self.context.paused or self._stopping.has_stopped
        is_plain = with_peers and not self._reason and self.state is State.TRAINING
        return NodeView(
            state=str(self.state),
            reason=self._reason_now(now) if with_peers else self._cause,
            until=self._until,
            activity=self._outer.activity()
            or self._ending.activity()
            or (self.strategy.activity() if self.strategy and not is_idle else ""),
            step=self._run.step,
            samples=self._run.samples,
            steps=self._outer.goal or self._setup.manifest.steps,
            loss=last.loss if last else None,
            accuracy=last.accuracy if last else None,
            best_loss=last.offer.loss if last and last.offer else None,
            test_loss=tested.losses[0] if tested else None,
            test_accuracy=tested.accuracies[0] if tested else None,
            saved_step=self._saved_step,
            parameters=self._parameters,
            peers=tuple(self._view_peer(peer, now) for peer in others),
            is_personal=self._tested_on is Split.ALIKE,
            metrics=self._metrics.get(last.loss, {}) if last else {},
            measured_step=self._measured_step if last else None,
            together=self.context.pacing.view(),
            trained_alone=self._trained_alone,
            partners=len(self._membership.partners(now)) if is_plain else None,
            swarm_step=self.context.count.claimed,
            lost_steps=self.context.shared_state.lost_steps,
            download=self.context.shared_state.transfer if self.strategy else None,
            is_handing_over=self._departure is not None,
            is_current=self.context.shared_state.is_current and self.strategy is not None,
            gpu_fault=self.context.shared_state.gpu_fault if self.strategy else "",
            rollbacks=self.context.shared_state.rollbacks,
            rolled_back_steps=self.context.shared_state.rolled_back_steps,
            last_move=_describe(self._last_move),
            adopted_from=self._last_move.source if self._last_move else "",
            overall=self._ending.overall(now),
            has_own_data=self._setup.manifest.has_own_data,
            race=self.context.shared_state.race,
            chats=self._outer.chats(),
        )

    @property
    def is_needed_again(self) -> bool:
        """Whether it has stopped early, and a member is here whose data the result lacks."""
        return self._ending.is_needed_again()

    @property
    def must_write_result(self) -> bool:
        """Whether it is about to write the file of its result, because others have come since its end."""
        return self._ending.must_write_result

    @property
    def ended_apart(self) -> list[PeerId]:
        """The members in reach that have used up their steps, as this one has, without meeting it."""
        return self._ending.ended_apart()

    def warnings(self) -> tuple[str, ...]:
        """Describe what keeps this node and the others from training one model."""
        rate = filter(None, [self.context.shared_state.rate_hint])
        return (*rate, *self._exchange_warnings(), *self._ending.warnings(), *self._outer.warnings())

    def _exchange_warnings(self) -> tuple[str, ...]:
        context = self.context
        if self.state is State.SERVING:
            return context.shared_state.warnings
        if (
            self.state is not State.TRAINING
            or not self._run.trains
            or context.manifest.summaries.replace_strategy
        ):
            return ()
        if context.manifest.has_history:  # its rounds know better why work is lost
            return context.shared_state.warnings
        problems = () if context.is_alone() else context.pacing.outcomes.problems()
        is_doubted = (
            context.count.planned and context.count.claimed >= context.count.planned > context.count.total
        )
        return (*problems, step_count.DOUBTED) if is_doubted else problems

    def _view_peer(self, peer: PeerId, now: Seconds) -> PeerView:
        contact, entry = self._membership.contact(peer), self._reports.of(peer)
        record = self._reputation.of(peer)
        error = "" if record.is_banned else self._membership.trouble(peer)
        if peer in self.context.shared_state.failing:
            error = error or "fails spot checks, so its updates are left out"
        report = entry.report.message if entry else None
        return PeerView(
            peer=peer_text(peer),
            short=short(peer),
            name=clean(contact.name) if contact else "",
            connected=self._membership.connected(peer),
            trouble=clean(error or (record.last if record.strikes else ""), 200),
            step=report.step if report else None,
            samples=report.samples if report else None,
            loss=report.loss if report else None,
            accuracy=report.accuracy if report else None,
            best_loss=report.offer.loss if report and report.offer else None,
            finished=report is not None and report.finished,
            age_s=max(0.0, now - entry.seen) if entry else None,
            strikes=record.strikes,
            trains=self._membership.trains(peer),
            paused=report is not None and report.paused,
            banned=record.is_banned,
            data=clean(contact.data, limits.SUMMARY_CHARS_MAX) if contact else "",
            last_move=_describe(report.last_move if report else None),
            adopted_from=clean(report.last_move.source) if report and report.last_move else "",
        )

    # -- network -----------------------------------------------------------------------------------

    def _on_started(self, event: inputs.Started) -> list[Effect]:
        now = self.context.now
        self._blobs.held.update(dict.fromkeys(event.held))
        effects = self._membership.start(event.contacts, now)
        contact = self._setup.contact
        if contact is not None:
            effects.append(Sign(contact))
            if not contact.trains:
                self._transition(Trigger.SERVE)
                effects += self._start_server()
        return [*effects, *self._gossip.start(now), *self.context.count.on_timer(now)]

    @property
    def _is_server(self) -> bool:
        contact = self._setup.contact
        return contact is not None and not contact.trains and self._setup.manifest.has_history

    def _start_server(self) -> list[Effect]:
        """Start what a server runs in place of the strategy, if the swarm has a history.

        What stands in for a server's trainer builds no model, so it is ready at once.
        """
        if not self._setup.manifest.has_history:
            return []
        self._run.has_trainer = True
        self.strategy = server = cast("Any", self._setup.settings).server()
        return self._grant(server.start(self.context, inputs.TrainerReady(0, 0, 0, 0)))

    def _on_received(self, event: inputs.Received) -> list[Effect]:
        now, via, message = self.context.now, event.via, event.message
        if not self._reputation.admits(via, now):
            return []
        kind = type(message.message)
        if kind is Leave:
            return self._on_leave(via, message)
        self._membership.on_activity(via)
        if kind is News:
            return self._on_news(via, message)
        if isinstance(message.message, Steps):
            return self.context.count.on_steps(now, via, message.message)
        if kind in membership.MESSAGES:
            return self._membership.on_message(via, message, now)
        self._membership.on_used(via, now)
        if self.context.paused:
            return []  # the user needs the computer; peers know about the pause and ask elsewhere
        raw = message.raw if kind.is_forwarded else b""
        return self._to_strategy(PeerMessage(via, message.message, raw, message.carried))

    def _on_leave(self, via: PeerId, leave: Verified[Any]) -> list[Effect]:
        reason = f"left: {leave.message.reason}"
        self._blobs.take_back(via)
        gone = self._membership.on_leave(via, reason)
        return [*gone, *self._to_strategy(inputs.PeerDown(via, reason))]

    def _on_news(self, via: PeerId, news: Verified[Any]) -> list[Effect]:
        improved, effects = self._gossip.on_news(self.context.now, via, news, self._blobs.held)
        self._ending.on_members_changed()
        for report in compress(news.carried, news.message.held):
            if report.sender != via and (offer := report.message.offer) is not None:
                self._blobs.add_holder(offer.blob, via)  # the author is always tried, so it needs no entry
        if improved:
            effects += self._to_strategy(Learned(improved))
        return effects + self._follow([*self._to_outer(NEWS), *self._ending.on_news()])

    def _on_signed(self, event: inputs.Signed) -> list[Effect]:
        if isinstance(event.message.message, Contact):
            return self._membership.on_own_contact(cast("SignedContact", event.message), self.context.now)
        signed = cast("SignedReport", event.message)
        before = self._reports.best_rank
        self._reports.learn(signed, self.context.now)
        must_announce, self._run.must_announce = self._run.must_announce, False
        if must_announce:
            return self._announce()
        improved = WORST > before > self._reports.best_rank
        return self._gossip.pass_on(self.context.now, self._blobs.held) if improved else []

    def _announce(self) -> list[Effect]:
        """Notify some peers immediately that this node ran out of steps, finished, paused or resumed."""
        partners = self._membership.neighbours or self._membership.partners(self.context.now)
        some = self._rng.sample(partners, min(len(partners), limits.MESH_PEERS_MAX - 1))
        return self._gossip.announce(self.context.now, some, self._blobs.held)

    def _on_peer_up(self, event: inputs.PeerUp) -> list[Effect]:
        now = self.context.now
        news = self._gossip.announce(now, [event.peer], self._blobs.held)
        news += self.context.count.send([event.peer])
        return [*self._membership.on_up(event.peer, now), *news, *self._to_strategy(event)]

    def _on_peer_down(self, event: inputs.PeerDown) -> list[Effect]:
        self._blobs.take_back(event.peer)
        effects = self._membership.on_down(event.peer, event.reason, self.context.now)
        return [*effects, *self._to_strategy(event)]

    def _on_banned(self, event: inputs.Banned) -> list[Effect]:
        self._reports.forget(event.peer)
        effects = self._reputation.pardon(event.peer) if event.lifted else self._reputation.ban(event.peer)
        self._ending.on_members_changed()
        return effects

    # -- blobs -------------------------------------------------------------------------------------

    def _on_fetched(self, event: inputs.Fetched) -> list[Effect]:
        effects: list[Effect] = []
        for then in self._requests.end_download(event.blob):
            effects += [*self._blobs.hold(event.blob), *self._to_asker(then, event)]
        if not self._blobs.end_fetch(event.blob):
            return effects
        self.context.pacing.outcomes.on_downloaded()
        return [*effects, *self._blobs.hold(event.blob), *self._to_strategy(event)]

    def _on_fetch_failed(self, event: inputs.FetchFailed) -> list[Effect]:
        is_awaited = self._blobs.end_fetch(event.blob)
        askers = self._requests.end_download(event.blob)
        effects = [effect for then in askers for effect in self._to_asker(then, event)]
        if askers and not is_awaited:
            return effects
        effects.append(Note("fetch_failed", {"blob": event.blob[:12], "reason": event.reason[:200]}))
        self.context.pacing.outcomes.on_failed(event.reason)
        return [*effects, *(self._to_strategy(event) if is_awaited else [])]

    def _on_published(self, event: inputs.Published) -> list[Effect]:
        return [*self._blobs.hold(event.blob), *self._on_reply(event)]

    # -- replies -----------------------------------------------------------------------------------

    def _on_reply(self, event: Any) -> list[Effect]:
        """Return a reply with a tag to whoever has asked for it."""
        then = self._requests.asker_of(event.tag)
        return self._to_asker(then, event) if then else self._to_strategy(event)

    def _to_asker(self, then: Then, event: Input) -> list[Effect]:
        effects = self._follow(then(event))
        if self._waiting_trainer is not None and self._ending.is_prepared:
            ready, self._waiting_trainer = self._waiting_trainer, None
            effects += self._begin(ready)
        return effects

    # -- training ------------------------------------------------------------------------------------

    def _on_trainer_ready(self, event: inputs.TrainerReady) -> list[Effect]:
        if self._is_server:
            return []
        self._parameters = event.parameters
        self._blobs.expect(event, has_names=self._setup.manifest.by_columns)
        self._run.step = event.step
        self._run.samples = event.samples
        self._saved_step = event.step
        note = Note("trainer_ready", {"step": event.step, "parameters": event.parameters})
        if self.state is State.FINISHED:
            # A new strategy would restart training and change the result.
            return [note, *([] if self._ending.tested else self._ending.conclude())]
        if evaluation := self._ending.prepare(event):
            self._waiting_trainer = event
            return [note, *evaluation]
        return [note, *self._begin(event)]

    def _begin(self, event: inputs.TrainerReady) -> list[Effect]:
        """Hand each part its share of the checkpoint's memory, and the rest to the strategy."""
        context = self.context
        self._run.has_trainer = True
        context.pacing.begin(event)
        self._transition(Trigger.TRAINER_READY)
        memory = event.memory
        if context.manifest.learns_from_all:
            memory = context.scores.begin(memory, event.epoch_steps * event.batch, event.step)
            context.scores.refresh(context.now)
        memory = context.count.resume(memory)
        counted = context.count.on_step(context.now, event.step)
        event = self._stopping.resume(replace(event, memory=memory))
        self._stopping.reconsider(context, event.step)
        if self._run.trains:
            self._outer.start(context, event)
        self._ending.begin(event)
        timer = self._saves.on_ready(context.now, event)
        return [timer, *counted, *self._start_strategy(event)]

    def _on_trainer_lost(self, event: inputs.TrainerLost) -> list[Effect]:
        self._run.has_trainer = False
        self._postponed = None
        self._awaits_steps = False
        self._waiting_trainer = self._unstarted = None
        self._requests.forget_downloads()
        self._ending.on_trainer_lost()
        self._outer.handle(self.context, event)
        self.trainer_lifetime.must_save = False
        self.strategy = self.strategy if self.state is State.FINISHED else None  # to serve late peers
        if event.is_final:
            self._transition(Trigger.TRAINER_LOST, event.reason, "`p2ptrain stop`, then `p2ptrain start`")
            return [Note("trainer_stopped", {"reason": event.reason[:500]})]
        self._transition(Trigger.TRAINER_LOST, event.reason, f"the next attempt in {event.retry_s:.0f} s")
        return [Note("trainer_lost", {"reason": event.reason[:500], "retry_s": event.retry_s})]

    def _on_trained(self, event: inputs.Trained | inputs.Staged) -> list[Effect]:
        self._run.step = event.step
        self._run.samples = event.samples
        counted = self.context.count.on_step(self.context.now, event.step)
        self.context.scores.on_step(self.context.now, event.step)
        if isinstance(event, inputs.Trained):
            self._awaits_steps = False
            self.context.pacing.on_trained(self.context, event)
        else:
            self.context.pacing.stats.step = event.step
        then = self._requests.asker_of(TRAIN_TAG)
        return [*counted, *(self._to_asker(then, event) if then else self._to_strategy(event))]

    def _on_evaluated(self, event: inputs.Evaluated) -> list[Effect]:
        event = event.believable()
        for loss, metrics in zip(event.losses, event.metrics, strict=False):
            remember(self._metrics, loss, metrics, METRICS_KEPT)
        if not self._requests.asker_of(event.tag):
            self._ending.on_evaluated(event)
        return self._on_reply(event)

    def _on_learn_failed(self, event: inputs.LearnFailed) -> list[Effect]:
        note = Note("learn_failed", {"what": event.tag, "reason": event.reason[:200]})
        if event.tag == "checkpoint":
            return [note, SetTimer(CHECKPOINT_TIMER, CHECKPOINT_MAX_S)]
        if event.reason == inputs.HALTED and self._requests.asker_of(event.tag):  # it goes on later
            return self._on_reply(event)
        return [note, *self._on_reply(event)]

    def _on_saved(self, event: inputs.Saved) -> list[Effect]:
        if self._is_server:  # it has no steps, and saves by itself
            return []
        self._saved_step, self.trainer_lifetime.must_save = event.step, False
        return [Note("saved", {"step": event.step}), self._saves.on_saved(self.context.now, event)]

    # -- the node itself ---------------------------------------------------------------------------

    def _on_timer(self, event: inputs.TimerFired) -> list[Effect]:
        now = self.context.now
        if event.key == report_gossip.TIMER:
            return self._gossip.on_timer(now, self._blobs.held)
        if event.key in membership.TIMERS:
            return self._membership.on_timer(event.key, now)
        if event.key == step_count.TIMER:
            return self.context.count.on_timer(now)
        if then := self._requests.asker_of(event.key):
            return self._to_asker(then, event)
        if event.key == _DEPARTURE_TIMER:
            return self._depart()
        if event == SAVE_NOW:
            is_unsaved = (
                self._run.step != self._saved_step or self.context.shared_state.steps != self._saved_work
            )
            return self._checkpoint() if is_unsaved else []
        if event.key == CHECKPOINT_TIMER:
            return self._on_checkpoint_timer()
        return self._to_strategy(inputs.TimerFired(event.key.removeprefix(STRATEGY_TIMER)))

    def _on_paused(self, event: inputs.Paused) -> list[Effect]:
        was_paused = self.state is State.PAUSED
        self._run.must_rest = True
        self._transition(Trigger.PAUSE, event.reason, event.until)
        if was_paused or self.state is not State.PAUSED:
            return []
        note = Note("paused", {"reason": event.reason})
        if self._departure is not None:  # it is stopping already
            return [note]
        return [note, Halt(), *self._checkpoint(), *self._begin_departure(event, PAUSE_MAX_S)]

    def _on_resumed(self, _: inputs.Resumed) -> list[Effect]:
        if isinstance(self._departure, inputs.Paused):
            self._departure = None
            self.context.shared_state.is_leaving = False
        self._transition(Trigger.RESUME)
        self._run.must_rest = False
        if not self._run.has_trainer or self.state is not State.STARTING:
            return self._go_on()
        self._transition(Trigger.TRAINER_READY)
        postponed, self._postponed = self._postponed, None
        steps = self._train(postponed) if postponed else []
        return [Note("resumed"), *steps, *self._repeat_report(), *self._go_on()]

    def _on_assigned(self, event: inputs.Assigned) -> list[Effect]:
        """Tell peers whether to count on this node. To them, one that does not train is paused."""
        has_changed, self._run.trains = event.trains != self._run.trains, event.trains
        self.context.pacing.share = event.share
        effects = [Halt(), *self._checkpoint(), *self._repeat_report()] if has_changed else []
        needs_report = self._run.report is None and (has_changed or not event.trains)
        if needs_report and (best := self._reports.best()) is not None:
            self._run.must_announce = True  # a report must have a loss, and this node has measured none
            effects.append(
                Sign(Report(self._run.step, self._run.samples, best.message.loss, paused=not event.trains))
            )
        return effects

    def _on_budgeted(self, event: inputs.Budgeted) -> list[Effect]:
        budget = self.context.pacing.budget
        budget.per_day, budget.upload, budget.line = event.per_day, event.upload, event.line
        return []

    def _on_briefed(self, event: inputs.Briefed) -> list[Effect]:
        self.context.shared_state.brief = event
        return []

    def _on_recalled(self, event: inputs.Recalled) -> list[Effect]:
        self.context.shared_state.set_catalogue(event.register)
        self.context.result = Result.decode(event.result)
        return []

    def _on_metered(self, event: inputs.Metered) -> list[Effect]:
        self.context.shared_state.meter = event
        return []

    def _on_leaving(self, event: inputs.Leaving) -> list[Effect]:
        if isinstance(self._departure, inputs.Leaving):  # asked twice, it waits no longer
            return self._depart()
        return [Halt(), *self._checkpoint(), *self._begin_departure(event, STOP_MAX_S)]

    @property
    def _owes(self) -> bool:
        """Whether work that only this member has is on its way to another."""
        return self.context.shared_state.owes and self.strategy is not None and not self._stopping.has_stopped

    def _begin_departure(self, event: inputs.Paused | inputs.Leaving, most_s: Seconds) -> list[Effect]:
        """Begin a stop or a pause.

        Training stops at once. To its peers, the member stays until it owes nothing.
        """
        context = self.context
        self._departure = event
        if not context.manifest.has_history:
            return []
        if isinstance(event, inputs.Paused):
            context.paused = False
        context.shared_state.is_leaving = True
        effects = self._to_strategy(_NUDGE)
        self._hands_over = self._owes
        if self._hands_over:
            effects += [Note("handing_over"), SetTimer(_DEPARTURE_TIMER, most_s)]
        return effects

    def _depart(self) -> list[Effect]:
        context, event = self.context, self._departure
        if event is None:
            return []
        effects: list[Effect] = []
        if self._hands_over:
            effects += [
                Note("not_handed_over" if context.shared_state.is_stranded else "handed_over"),
                *self._checkpoint(),
            ]
        self._departure = None
        self._hands_over = context.shared_state.is_leaving = False
        context.shared_state.set_owes(False)
        if isinstance(event, inputs.Paused):
            context.paused = self.state is State.PAUSED
            return [*effects, *self._repeat_report()]
        audience = self._membership.audience(context.now)[: limits.MESH_PEERS_MAX]
        self._transition(Trigger.LEAVE, "stopped")
        return [*effects, *(Send(peer, Leave("stopped by its owner")) for peer in audience)]

    def _on_checkpoint_timer(self) -> list[Effect]:
        """Save a checkpoint if anything may have changed."""
        context = self.context
        later = self._saves.postponed(
            context.now, context.pacing.stats.step_s, is_shared=context.shared_state.is_shared
        )
        if later is not None and self.state is State.TRAINING:
            return [later]
        is_unsaved = self.trainer_lifetime.must_save or self._run.step != self._saved_step
        return self._checkpoint() if is_unsaved or self.state is State.TRAINING else [schedule_checkpoint()]

    @property
    def _cause(self) -> str:
        """Why it is in this state; empty if that has no specific cause."""
        return self._ending.reason if self.state is State.FINISHED else self._reason

    def _reason_now(self, now: Seconds) -> str:
        if self._cause:
            return self._cause
        others = self._membership.others(now)
        return default_reason(self.state, len(others), sum(map(self._membership.trains, others)))


ROUTES: dict[type[Input], Callable[[Node, Any], list[Effect]]] = {
    **dict.fromkeys(Input.__subclasses__(), Node._to_strategy),
    inputs.Started: Node._on_started,
    inputs.Received: Node._on_received,
    inputs.Signed: Node._on_signed,
    inputs.PeerUp: Node._on_peer_up,
    inputs.PeerDown: Node._on_peer_down,
    inputs.Offended: Node._on_offended,
    inputs.Banned: Node._on_banned,
    inputs.Fetched: Node._on_fetched,
    inputs.FetchFailed: Node._on_fetch_failed,
    inputs.TrainerReady: Node._on_trainer_ready,
    inputs.TrainerLost: Node._on_trainer_lost,
    inputs.Trained: Node._on_trained,
    inputs.Evaluated: Node._on_evaluated,
    inputs.Published: Node._on_published,
    inputs.Adopted: Node._on_reply,
    inputs.Combined: Node._on_reply,
    inputs.Summarised: Node._on_reply,
    inputs.Solved: Node._on_reply,
    inputs.Pooled: lambda node, event: node._follow(node._to_outer(event)),
    inputs.Staged: Node._on_trained,
    inputs.LearnFailed: Node._on_learn_failed,
    inputs.Saved: Node._on_saved,
    inputs.TimerFired: Node._on_timer,
    inputs.Paused: Node._on_paused,
    inputs.Resumed: Node._on_resumed,
    inputs.Crowded: lambda node, _: node._blobs.make_room(now=node.strategy is not None),
    inputs.Assigned: Node._on_assigned,
    inputs.Budgeted: Node._on_budgeted,
    inputs.Briefed: Node._on_briefed,
    inputs.Recalled: Node._on_recalled,
    inputs.Metered: Node._on_metered,
    inputs.Leaving: Node._on_leaving,
}
"""Inputs without a handler of their own go straight to the strategy."""


def _describe(move: Move | None) -> str:
    return f"{move.kind} at step {move.step}" if move and move.kind in MOVES else ""
