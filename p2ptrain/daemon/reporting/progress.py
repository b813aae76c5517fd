"""Follows the run: how far it has come, when it will end, how old its loss is, and what the model writes.

Everything is kept ready, so that `status` never waits for the trainer.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from statistics import fmean, median_low
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.control.api import Account, Contribution, Progress, RecentSample
from p2ptrain.control.overview import Outcome, Overview
from p2ptrain.coordination.budget import DAY_S
from p2ptrain.daemon.reporting import daily_pace
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.display.formatting import percentages
from p2ptrain.display.progress import DATED_S, OLD_S, TEXT_TASKS
from p2ptrain.membership.report_store import StoredReport
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import NodeView, State
from p2ptrain.node.node import Node
from p2ptrain.planning.overview import overview_of
from p2ptrain.protocol.caveats import kinds_of
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.types import Seconds, clean, peer_from_text
from p2ptrain.system import durable
from p2ptrain.trainer import data_record, score_file
from p2ptrain.trainer import token_bytes as trainer_token_bytes
from p2ptrain.trainer.process.messages import SampleRequest

FILE = "progress.json"

EVERY_S: Seconds = 5.0
SAVE_EVERY_S: Seconds = 600.0

WINDOW_S: Seconds = 1800.0
"""The rate is measured over this time: many rounds, but a new member soon shows (guess)."""

RISES_MIN, SPAN_MIN_S = 3, 30.0
"""An estimate needs this many increases of the count, over this time: members often report in a cluster."""

SAMPLE_EVERY_S: Seconds = 60.0
SAMPLING_SHARE = 0.002
"""Samples take at most this share of the trainer's time. A large model writes slowly."""

QUICK_S: Seconds = 5.0
"""Samples this quick first come at doubling intervals, because the text improves most at the start."""

SAMPLE_CHARS_MAX = 800

_SPEED_MIN = 1e-6
"""In examples a second. Dividing by a smaller claim could overflow."""

UnixTime = Annotated[float, Meta(ge=0, le=2**34)]


class Pace:
    """Measures how fast a count grows by the wall clock, so that exchanges and short pauses count."""

    def __init__(self) -> None:
        self._rises: deque[tuple[Seconds, int]] = deque()
        self._count: int | None = None
        self._members = 0
        self._since: float | None = None

    def observe(self, time: float, count: int, members: int = 0) -> None:
        """Note the count. A change in the `members` behind it brings their past steps, which is no speed."""
        before, since, is_alike = self._count, self._since, members == self._members
        if count == before:
            return
        self._count, self._members, self._since = count, members, None if before is None else time
        if before is None or since is None or not is_alike or count < before or time <= since:
            return
        if self._rises and time - since > max(OLD_S, self._patience_s):
            self._rises.clear()  # a night's sleep says nothing about the hours to come
            return
        self._rises.append((time - since, count - before))
        while len(self._rises) > RISES_MIN and sum(seconds for seconds, _ in self._rises) > WINDOW_S:
            self._rises.popleft()

    def reaches(self, goal: int, now: float) -> float | None:
        """Return when the count will reach a goal; None if it has, stands still or is not measured yet."""
        rate = self._rate(now)
        if rate is None or self._count is None or self._since is None or self._count >= goal:
            return None
        return max(now, self._since + (goal - self._count) / rate)

    def _rate(self, now: float) -> float | None:
        if self._since is None or len(self._rises) < RISES_MIN or now - self._since > self._patience_s:
            return None
        seconds, steps = map(sum, zip(*self._rises, strict=True))
        return float(steps / seconds) if seconds >= SPAN_MIN_S else None

    @property
    def _patience_s(self) -> Seconds:
        """How long the count may stand still. With long rounds, it rises rarely."""
        return max([DATED_S, *(3 * seconds for seconds, _ in self._rises)])


class ProgressRecord(Struct):
    """The contents of `progress.json`, so that old figures still look old after a restart.

    counts: what `steps` means; the count starts afresh when a new goal changes that.
    """

    counts: str = ""
    steps: Annotated[int, Meta(ge=0)] = 0
    advanced: UnixTime | None = None
    loss: float | None = None
    measured: UnixTime | None = None
    steps_per_s: Annotated[float, Meta(ge=0)] = 0.0
    step_s: Annotated[float, Meta(ge=0)] = 0.0


class ProgressTracker:
    """Watches a node, whether or not it trains.

    Attributes:
        sample: what a language model wrote last.
        account: the run as a whole, which `RunStatusService` sets.
        outcome, manifest: how it has ended, and its latest goal. `OutcomeExchange` sets them.
        authors: counts the members whose summaries are here.
    """

    def __init__(self, folder: Path, node: Node, trainer: TrainerProcess, stage: int = 1) -> None:
        self._stage = stage
        self.sample: RecentSample | None = None
        self.account: Account | None = None
        self.outcome: Outcome | None = None
        self.authors: Callable[[], int] = int
        self._file, self._node, self._trainer = folder / FILE, node, trainer
        self.manifest = node.setup.manifest
        self._record = load_record(self._file, "all" if self.manifest.swarm_steps else "each")
        self._written = msgspec.json.encode(self._record)
        self._pace = Pace()
        self._rollbacks = 0
        self._samples: deque[tuple[Seconds, int]] = deque(maxlen=int(WINDOW_S / EVERY_S))

    @property
    def caveats(self) -> tuple[str, ...]:
        """The kinds of the caveats on this member's scores."""
        folder = self._file.with_name("checkpoint")
        card = score_file.card_of(folder, self._node.context.result.tested_weights)
        return kinds_of(data_record.caveats(folder, card))

    def overview(self, progress: Progress | None = None) -> Overview:
        """`progress` is the `view`, if that is at hand."""
        view = overview_of(
            self.manifest, self.account or Account(), self.outcome, progress or self.view(), self.computers()
        )
        added = self.authors() - self.outcome.learnt_from if self.outcome else 0
        return replace(view, added=max(0, added))

    def view(self) -> Progress:
        node, manifest, record = self._node.view(loop_time(), with_peers=False), self.manifest, self._record
        now = wall_clock().timestamp()
        self._note(node, now)
        is_joint = bool(manifest.swarm_steps)
        goal = manifest.swarm_steps or (node.steps if self._trains else manifest.steps)
        reports = [] if self._trains else self._reports()
        is_finished = node.state == State.FINISHED or (bool(reports) and all(one.finished for one in reports))
        if manifest.has_history and is_joint and not self._trains:
            is_finished = self._node.context.shared_state.has_ended or (is_finished and record.steps >= goal)
        is_finished |= self.outcome is not None and not self._trains
        is_halted = is_finished or (node.state == State.PAUSED and not is_joint)
        plan = manifest.plan if is_joint else None
        daily = daily_pace.measured_per_day(manifest, self.account or Account(), now, record.steps)
        left = 0 if is_halted else goal - record.steps
        speed = self._members_speed(now)
        at_this_pace = now + left / speed if speed else self._pace.reaches(goal, now)
        end = daily_pace.end(now, left, at_this_pace, daily=daily, last_per_s=record.steps_per_s, plan=plan)
        surplus_steps = self._node.context.shared_state.surplus_steps
        if surplus_steps and manifest.dates and end.at is not None and end.at < manifest.dates.ends:
            end = daily_pace.End(manifest.dates.ends, "plan")
        is_soon = end.at is not None and end.at < now + DAY_S
        if not self.computers() or (is_soon and self._depends_on_absent()):
            end = daily_pace.End()
        if (
            manifest.has_history
            and not is_halted
            and now < manifest.ends_at < (end.in_hours or end.at or math.inf)
        ):
            end = daily_pace.End(manifest.ends_at, "date")
        token_bytes = (
            trainer_token_bytes.read(self._file.with_name("checkpoint")) if manifest.task == "text" else {}
        )
        return Progress(
            steps=record.steps,
            goal=goal,
            step_tokens=manifest.step_tokens,
            goal_tokens=manifest.tokens,
            surplus_tokens=surplus_steps * manifest.step_tokens,
            expected_tokens=self._node.context.count.goal * manifest.step_tokens,
            is_joint=is_joint,
            is_text=manifest.task in TEXT_TASKS,
            is_finished=is_finished,
            ends=end.at,
            ends_by=end.by,
            ends_in_hours=end.in_hours,
            planned_hours=plan.hours if plan else 0.0,
            steps_per_s=speed or self._pace._rate(now),
            steps_per_day=daily or daily_pace.planned_per_day(plan),
            advanced=record.advanced,
            measured=record.measured,
            token_bytes=token_bytes.get("validation", 0.0),
            test_token_bytes=token_bytes.get("test", 0.0),
            stage=self._stage,
            last_per_s=record.steps_per_s,
            step_s=record.step_s,
        )

    def _depends_on_absent(self) -> bool:
        """Return whether members take turns, and one is missing. No pace then tells when the run ends."""
        plan = self.manifest.plan
        if not (self.manifest.learns_from_all and self.manifest.has_history and plan and plan.days):
            return False
        members = self.account.members if self.account else ()
        present = sum(one.is_online and one.state in ("training", "awaits_turn") for one in members)
        return present < plan.people

    def _members_speed(self, now: float) -> float | None:
        """Return the steps a second of all who train now, as each has measured them; None if none has.

        The count of a history is too uneven for that: it lags for a cycle whenever somebody comes.
        """
        manifest = self.manifest
        is_advancing = self._record.advanced is not None and now - self._record.advanced < OLD_S
        if not (self.account and manifest.has_history and manifest.swarm_steps and is_advancing):
            return None
        step_s = self._members_step_s()
        speed = self.computers() / step_s if step_s else None
        if speed and manifest.plan and manifest.dates:
            least = speed * manifest.tokens / manifest.dates.tokens_max
            return max(least, min(speed, manifest.plan.people / manifest.plan.step_s))
        return speed

    def _members_step_s(self) -> Seconds | None:
        """Return the time of a step at the mean speed of those who train now; None if that is not known."""
        members = self.account.members if self.account and self.manifest.step_tokens else ()
        speeds = [one.examples_per_s for one in members if one.is_online and one.state == "training"]
        known = [one for one in speeds if one >= _SPEED_MIN]
        return self.manifest.step_tokens / self.manifest.example_tokens / fmean(known) if known else None

    def contribution(self) -> Contribution:
        """Return this node's share of the samples that members have reported."""
        entries, me = self._node.reports.entries(), self._node.setup.me
        roster = self.account.members if self.account else ()
        samples = {peer_from_text(one.peer): one.samples for one in roster if one.samples}
        samples |= {one.report.sender: one.report.message.samples for one in entries}
        samples = dict(sorted(samples.items()))
        idle = {peer_from_text(one.peer) for one in roster if one.state != "training"}
        online = [one for one in self._online() if one.report.sender not in idle]
        heard = [one.seen for one in online if self._is_training(one.report.message)]
        if heard and self._samples and me in samples and self._node.state is State.TRAINING:
            # News of others is late. Against a newer figure of its own, every member would seem to lead.
            then = fmean(heard)
            samples[me] = min(self._samples, key=lambda one: abs(one[0] - then))[1]
        shares = dict(zip(samples, percentages([*samples.values()], 1), strict=True))
        return Contribution(samples.get(me, 0), sum(samples.values()), shares.get(me, 0.0))

    def computers(self) -> int:
        """Count the members that train now: no server, and none that is away, paused or finished."""
        if self.account is not None:
            return sum(one.is_online and one.state == "training" for one in self.account.members)
        others = sum(map(self._is_training, self._reports()))
        return others + (self._trains and self._node.state is State.TRAINING)

    async def run(self) -> None:
        """Measure, sample and save until cancelled."""
        sampling = asyncio.create_task(self._sample_in_turn())
        save_at = loop_time() + SAVE_EVERY_S
        try:
            while True:
                node, now = self._node.view(loop_time(), with_peers=False), wall_clock().timestamp()
                if counted := self._note(node, now):
                    self._pace.observe(now, *counted)
                    if rate := self._pace._rate(now):  # a count that stands still may be last night's
                        self._record.steps_per_s = self._members_speed(now) or rate
                if node.samples:
                    self._samples.append((loop_time(), node.samples))
                if loop_time() >= save_at:
                    save_at = loop_time() + SAVE_EVERY_S
                    await asyncio.to_thread(self._save, msgspec.json.encode(self._record))
                await asyncio.sleep(EVERY_S)
        finally:
            sampling.cancel()
            self._save(msgspec.json.encode(self._record))

    @property
    def _trains(self) -> bool:
        return self._node.state is not State.SERVING and self._node.roles.assignment.trains

    def _is_training(self, report: Report) -> bool:
        return not (report.paused or report.finished or 0 < self.manifest.steps <= report.step)

    def _online(self) -> list[StoredReport]:
        """Return the latest reports of the other members that are online."""
        return list(filter(None, map(self._node.reports.of, self._node.reachable(loop_time()))))

    def _reports(self) -> list[Report]:
        return [one.report.message for one in self._online()]

    def _count(self, node: NodeView) -> tuple[int, int]:
        """Return the steps that count towards the goal, and a number that changes when they may jump."""
        if self.outcome is not None and not self._trains:  # a latecomer's steps are not the run's
            return self.outcome.steps, 0
        if self.manifest.swarm_steps and self.manifest.has_history:
            shared_state = self._node.context.shared_state
            return node.swarm_step, shared_state.changes if shared_state.is_current else -len(
                shared_state.heard
            )
        if self.manifest.swarm_steps:
            return node.swarm_step, sum(1 for _ in self._node.reports.entries())
        if self._trains:
            return node.step, 0
        steps = [one.step for one in self._reports() if one.finished or not one.paused]
        return (median_low(steps) if steps else 0), len(steps)

    def _note(self, node: NodeView, now: float) -> tuple[int, int] | None:
        """Record what has changed, and return the count unless nothing is known yet."""
        record, (steps, members) = self._record, self._count(node)
        if node.rollbacks != self._rollbacks:  # the sample is of weights that were given up
            self._rollbacks = node.rollbacks
            self.sample = None
        if node.loss is not None and math.isfinite(node.loss) and node.loss != record.loss:
            record.loss, record.measured = node.loss, now  # reports repeat a loss until the next evaluation
        if steps and steps != record.steps:
            record.advanced = now if steps > record.steps else record.advanced
            record.steps = steps
        record.step_s = self._members_step_s() or record.step_s
        return (steps, members) if steps else None

    async def _sample_in_turn(self) -> None:
        sampled, first_at, due_at = None, math.inf, -math.inf
        while True:
            await asyncio.sleep(EVERY_S)
            node = self._node.view(began := loop_time(), with_peers=False)
            weights = node.step, node.loss, node.state
            is_free = node.state in (State.TRAINING, State.FINISHED) and node.loss is not None
            has_learnt = node.measured_step or not self._trains  # untrained weights write only noise
            if not (self._trainer.writes_text and is_free and has_learnt) or weights == sampled:
                continue
            if began < due_at and node.state == State.TRAINING:
                continue
            try:
                reply = await self._trainer.sample(SampleRequest(""))
            except P2PTrainError:  # the last sample stays, and ages
                took_s = loop_time() - began
            else:
                took_s = reply.seconds
                lines = reply.text.strip()[:SAMPLE_CHARS_MAX].replace("\t", " ").splitlines()
                text = "\n".join(clean(line, SAMPLE_CHARS_MAX) for line in lines)
                self.sample, sampled = RecentSample(wall_clock().timestamp(), reply.step, text), weights
            first_at = min(first_at, began)
            due_at = began + min(took_s / SAMPLING_SHARE, began - first_at if took_s < QUICK_S else math.inf)
            await asyncio.sleep(SAMPLE_EVERY_S)

    def _save(self, data: bytes) -> None:
        with suppress(OSError):  # the resource policy reports a full disk
            if data != self._written:
                durable.write(self._file, data)
                self._written = data


def load_record(file: Path, counts: str) -> ProgressRecord:
    try:
        record = durable.read(file, ProgressRecord) or ProgressRecord(counts)
    except OSError as error:
        logger.warning("%s cannot be read, so the age of figures is unknown: %s", file, error)
        return ProgressRecord(counts)
    return (
        record if record.counts == counts else ProgressRecord(counts, 0, None, record.loss, record.measured)
    )
