"""A member's side of `federated`."""

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import contract
from p2ptrain.coordination.bookkeeping import deliver_own, offer_of
from p2ptrain.coordination.contract import Context, Event, PeerMessage
from p2ptrain.coordination.deltas import untrained
from p2ptrain.coordination.download_queue import DownloadQueue
from p2ptrain.coordination.global_weights import NewestWeights
from p2ptrain.coordination.layer_blocks import ranges_of
from p2ptrain.coordination.outer_step import Outer, OuterStep
from p2ptrain.coordination.robust_mixing import RobustMixing
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Finish, Send, SetTimer
from p2ptrain.protocol.messages import Message, Offer
from p2ptrain.protocol.types import PeerId, short
from p2ptrain.strategies.federated import sizing
from p2ptrain.strategies.federated.client import ClientJob, FederatedClient, Phase
from p2ptrain.strategies.federated.coordinator import FederatedCoordinator
from p2ptrain.strategies.federated.protocol import (
    USUAL_STEPS,
    Columns,
    Config,
    Forwarding,
    Known,
    Task,
    Update,
)
from p2ptrain.strategies.federated.vertical.strategy import VerticalStrategy

START_S = 2.0
"""How long a node that reaches no other member waits before it starts alone (guess)."""

RESULT_TRIES = 3
"""Attempts to fetch the final weights before falling back to the local ones (guess)."""


MESSAGES: tuple[type[Message], ...] = (Task, Update, Known, Columns, Forwarding)


def build(config: Config) -> contract.Strategy:
    return VerticalStrategy(config) if config.mode == "vertical" else Strategy(config)


class Memory(Struct, frozen=True, omit_defaults=True):
    """State that survives a restart."""

    keep: Offer | None
    lr_scale: float
    term: int
    round: int
    weights: Offer | None
    mixing: RobustMixing
    longest: float = 0.0


class Strategy:
    """A client that also coordinates when elected. Messages to itself are handled immediately."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._downloads: DownloadQueue[object] = DownloadQueue(has_room=self._has_room)
        self._newest = NewestWeights()
        self._client = client = FederatedClient(config, self._downloads)
        kind = Outer.NESTEROV if config.follows_size else config.outer
        outer = OuterStep(kind, config.outer_rate, config.momentum)
        self._coordinator = FederatedCoordinator(config, outer, self._downloads, self._newest, client.own)
        self._election = self._coordinator.election
        self._task: Task | None = None
        self._tries = 0
        self._election.take_over = self._take_over

    def start(self, ctx: Context, ready: inputs.TrainerReady) -> list[Effect]:
        if ctx.manifest.learns_from_all:
            self._coordinator.learn_from_all(ctx)
        config, client, aggregator = self._config, self._client, self._coordinator.aggregator
        client.own.update(ready)
        if ready.memory:
            memory = msgspec.msgpack.decode(ready.memory, type=Memory)
            client.own.restore(ctx, memory.keep, memory.lr_scale)
            self._election.term, aggregator.mixing = memory.term, memory.mixing
            client.longest = memory.longest
            if weights := ctx.held(memory.weights):
                self._newest.set(memory.round, weights)
                client.adopted = weights.blob  # the baseline for later weights
        client.round_steps = config.epochs * ready.epoch_steps or config.round_steps or USUAL_STEPS
        # With personal heads, other peers' losses cannot be checked here.
        aggregator.alike = ctx.manifest.has_alike_parts and not config.is_personal
        if config.follows_size:
            aggregator.tested_share = sizing.tested_share
        if config.is_personal:
            layers = len(ready.layers)
            client.body = ranges_of(ready.layers, (0, max(0, layers - config.head)))
            if not client.body:
                return [Finish(f"the model has only {layers} layers, which leaves no body to share")]
        client.statistics = untrained(client.body or ((0, ready.numbers),), ready.parameters)
        self._coordinator.share(client.body, client.statistics)
        self._election.wait(ctx.now)
        return [SetTimer("look", START_S if ctx.expects_others() and not ctx.partners() else 0.0)]

    def memory(self) -> bytes:
        own, newest, mixing = self._client.own, self._newest, self._coordinator.aggregator.mixing
        memory = Memory(
            own.keep.offer,
            own.lr_scale,
            self._election.term,
            newest.round,
            newest.weights,
            mixing,
            self._client.longest,
        )
        return msgspec.msgpack.encode(memory)

    def activity(self) -> str:
        phase, coordinator = self._client.phase, self._coordinator
        if phase is not Phase.WAIT:
            return str(phase)
        if not coordinator.is_active:
            holder = self._election.holder
            return f"waiting for the coordinator {short(holder)}" if holder else str(phase)
        names = [short(peer) for peer in coordinator.awaited]
        others = f" and {len(names) - 3} others" if len(names) > 3 else ""
        waiting = f", waiting for {', '.join(names[:3])}{others}" if names else ""
        return f"coordinating: {coordinator.state}{waiting}"

    def handle(self, ctx: Context, event: Event) -> list[Effect]:
        before, had_room = self._client.phase, self._has_room()
        effects = self._dispatch(ctx, event)
        if not had_room:
            effects += self._downloads.go_on(ctx)
        job, phase = self._client.job, self._client.phase
        if not self._coordinator.is_active and job is not None and self._client.adopted == job.task.blob:
            self._newest.set(max(job.task.round, self._newest.round), offer_of(job.task))
        if phase is not Phase.WAIT:
            self._election.stop_waiting()
        elif before is not phase:
            effects += self._on_job_done(ctx)
        if phase is Phase.DONE and before is not phase:
            shared = "these are the global weights of the last round"
            personal = "the body was trained together, the head locally"
            effects.append(Finish(f"all steps done; {personal if self._config.is_personal else shared}"))
        return deliver_own(ctx.me, effects, lambda message: self.handle(ctx, PeerMessage(ctx.me, message)))

    def _has_room(self) -> bool:
        return self._coordinator.aggregator.has_room

    def _dispatch(self, ctx: Context, event: Event) -> list[Effect]:
        client, coordinator = self._client, self._coordinator
        match event:
            case PeerMessage(sender=sender, message=message):
                return self._on_message(ctx, sender, message)
            case _ if client.phase is Phase.DONE:
                return []
            case inputs.Fetched(blob=blob):
                download = self._downloads.complete(blob)
                effects = coordinator.on_fetched(ctx, download) if download is not None else []
                return [*effects, *client.on_fetched(ctx), *self._downloads.go_on(ctx)]
            case inputs.FetchFailed(blob=blob):
                lost = self._downloads.fail(ctx, blob)  # None if the queue retries it
                return [*coordinator.on_lost(ctx, lost), *client.on_lost(ctx, blob)] if lost else []
            case inputs.PeerDown():
                return [*self._run_election(ctx), *coordinator.try_close(ctx)]
            case inputs.TimerFired(key="look"):
                return self._tick(ctx)
            case _:
                effects = [*client.handle(ctx, event), *coordinator.handle(ctx, event)]
                return (
                    [*effects, *self._run_election(ctx)] if isinstance(event, inputs.LearnFailed) else effects
                )

    # -- leader election ---------------------------------------------------------------------------

    def _run_election(self, ctx: Context) -> list[Effect]:
        client = self._client
        if ctx.paused or client.phase is Phase.DONE:
            return []
        if not self._election.is_fit and not ctx.active_partners():
            return client.train_alone(ctx) if client.phase is Phase.WAIT else []
        return self._election.run(ctx)

    def _take_over(self, ctx: Context) -> list[Effect]:
        deadline_s = self._task.deadline_s if self._task else 0.0
        return self._coordinator.take_over(ctx, self._election.term, deadline_s)

    def _tick(self, ctx: Context) -> list[Effect]:
        """Retry downloads, run the election and poll the coordinator."""
        effects: list[Effect] = [SetTimer("look", self._config.ask_again_s)]
        if ctx.paused:
            return effects
        effects += [*self._downloads.go_on(ctx), *self._client.review(ctx), *self._run_election(ctx)]
        return [*effects, *self._coordinator.try_close(ctx), *self._ask(ctx)]

    def _ask(self, ctx: Context) -> list[Effect]:
        """Poll the coordinator if it is silent or has not acknowledged the last delta."""
        task, submission = self._task, self._client.submission
        if self._client.phase is not Phase.WAIT or self._election.holder in (None, ctx.me):
            return []
        is_acknowledged = task is not None and (
            not task.asked or (submission is not None and task.got == submission.update.number)
        )
        return self._submit() if not is_acknowledged or self._election.should_ask(ctx.now) else []

    def _on_job_done(self, ctx: Context) -> list[Effect]:
        """Submit the finished job, or look for another coordinator if its weights were bad."""
        self._election.wait(ctx.now)
        return self._submit() if self._client.submission else self._run_election(ctx)

    def _submit(self) -> list[Effect]:
        submission, holder = self._client.submission, self._election.holder
        if holder is None:
            return []
        update = submission.update if submission is not None else Update(0, self._newest.round, 0, 0)
        return [Send(holder, replace(update, term=self._election.term, step=self._client.own.step))]

    # -- messages ----------------------------------------------------------------------------------

    def _on_message(self, ctx: Context, sender: PeerId, message: Message) -> list[Effect]:
        if not ctx.is_available(sender):
            return []
        match message:
            case Task() if self._client.phase is Phase.DONE:
                newest = self._newest.weights
                return [Send(sender, self._known())] if newest and newest.blob != message.blob else []
            case Update() if self._client.phase is Phase.DONE:
                return self._coordinator.send_task(ctx, sender) or [Send(sender, self._known())]
            case Task():
                return self._on_task(ctx, sender, message)
            case Forwarding():
                return self._client.on_forwarding(ctx, sender, message)
            case Update():
                return self._on_update(ctx, sender, message)
            case Known():
                self._election.on_hint(ctx, message.holder, message.term)
                return [*self._run_election(ctx), *self._coordinator.on_known(ctx, sender, message)]
            case _:
                return []

    def _known(self) -> Known:
        term, holder, weights = self._election.term, self._election.holder, self._newest.weights
        if weights is None:
            return Known(term, 0, holder=holder)
        return Known(term, self._newest.round, weights.blob, weights.size_bytes, holder)

    def _on_task(self, ctx: Context, sender: PeerId, task: Task) -> list[Effect]:
        if not self._election.on_order(ctx, sender, task.term):
            if self._coordinator.is_active:
                return self._coordinator.send_task(ctx, sender) if sender != ctx.me else []
            return [Send(sender, self._known())] if self._election.should_redirect(task.term) else []
        if task.round < self._newest.round:
            return [Send(sender, self._known())]
        progress = [Send(sender, self._known())] if self._election.hands_over(ctx, sender) else []
        return [*progress, *self._accept(ctx, sender, task)]

    def _accept(self, ctx: Context, sender: PeerId, task: Task) -> list[Effect]:
        """Train from the task's weights, or resubmit the delta already computed from them."""
        known = self._task
        if known is None or (task.term, task.round) >= (known.term, known.round):
            self._task = task
        client = self._client
        waits = client.phase is Phase.WAIT
        done = client.own.is_done(ctx)
        is_over = task.last and (done or ctx.manifest.steps == 0 or self._coordinator.is_over(task.round))
        job = ClientJob(sender, task, is_last=is_over)
        if is_over:
            return self._take_result(ctx, job) if waits else []
        if not (task.asked or task.last):  # a latecomer continues from the others' final weights
            return []
        buffered = self._config.is_buffered and task.asked
        if waits and buffered and self._is_unacknowledged(task):
            return self._submit()
        if waits and not buffered and client.has_submission(ctx, job):
            return self._resubmit(task)
        if waits and done:
            client.skip(ctx, job)
            return self._resubmit(task)
        return client.start_job(ctx, job) if not done and (waits or not self._config.is_buffered) else []

    def _resubmit(self, task: Task) -> list[Effect]:
        """Resubmit an unacknowledged delta if the round still wants it."""
        return self._submit() if task.asked and self._is_unacknowledged(task) else []

    def _is_unacknowledged(self, task: Task) -> bool:
        submission = self._client.submission
        return submission is not None and task.got != submission.update.number

    def _take_result(self, ctx: Context, job: ClientJob) -> list[Effect]:
        self._tries += 1
        if self._config.is_personal or self._tries > RESULT_TRIES:
            return self._client.conclude(ctx)
        return self._client.start_job(ctx, job)

    def _on_update(self, ctx: Context, sender: PeerId, update: Update) -> list[Effect]:
        effects = self._election.on_request(ctx, update.term)
        if self._coordinator.is_active:
            return [*effects, *self._coordinator.on_update(ctx, sender, update)]
        redirects = self._election.should_redirect(update.term)
        return [*effects, Send(sender, self._known())] if redirects else effects
