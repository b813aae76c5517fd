"""What is worth telling the user: milestones, and a summary of what happened while they were away.

Desktop notifications use each system's own tool, which gets the text as data and never as part of a script.
The macOS and Windows commands are tested only against fakes.
"""

import asyncio
import html
import math
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.control.api import Milestone
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.display.formatting import human_bytes, human_seconds, milestone, number
from p2ptrain.display.milestones import SOLO_S, newly_reached, sentence_of
from p2ptrain.display.progress import TEXT_TASKS
from p2ptrain.membership.credit.table import CreditTotals, OwnCredit
from p2ptrain.net.event_loop import in_daemon_thread, loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.node.node import Node
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.messages import Natural
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.system import durable, portable
from p2ptrain.trainer.process.messages import SampleRequest

FILE = "highlights.json"

EVERY_S: Seconds = 10.0
SAVE_EVERY_S: Seconds = 600.0

AWAY_S: Seconds = 1800.0
"""A shorter absence needs no summary (guess)."""

NOTIFY_EVERY_S: Seconds = 600.0
"""Milestones come thick and fast at first, so they are collected for this long (guess)."""

SOLO_MARGIN = 1.25
"""The speedup is an estimate, and is divided by this before anything is claimed (guess)."""

SAMPLING_SHARE = 0.002
"""The share of time spent looking for a first sentence (guess)."""

UnixTime = Annotated[float, Meta(ge=0, le=2**34)]

CHARS_MAX = 400
TIMEOUT_S = 15.0
"""PowerShell can take several seconds to start."""

BUS = "org.freedesktop.Notifications"

APPLESCRIPT = "on run argv\ndisplay notification (item 2 of argv) with title (item 1 of argv)\nend run"

POWERSHELL = (
    "$ErrorActionPreference = 'Stop'; "
    "$toasts = [Windows.UI.Notifications.ToastNotificationManager, Windows.UI.Notifications, "
    "ContentType = WindowsRuntime]; "
    "$xml = $toasts::GetTemplateContent([Windows.UI.Notifications.ToastTemplateType]::ToastText02); "
    "$xml.SelectSingleNode('//text[@id=1]').InnerText = $env:TOAST_TITLE; "
    "$xml.SelectSingleNode('//text[@id=2]').InnerText = $env:TOAST_BODY; "
    r"$app = '{1AC14E77-02E7-4E5D-B744-2EB1AE5198B7}\WindowsPowerShell\v1.0\powershell.exe'; "
    "$toasts::CreateToastNotifier($app).Show([Windows.UI.Notifications.ToastNotification]::new($xml))"
)
"""Windows shows toasts only for registered applications, so they appear under PowerShell's name."""


def show_notification(swarm: str, text: str, system: str = sys.platform) -> str:
    """Show a notification, and return an error message or an empty string. This blocks."""
    title, body = f"p2ptrain: {clean(swarm)}", clean(text, CHARS_MAX)
    command = _command(title, body, system)
    try:
        done = subprocess.run(
            command,
            env=os.environ | {"TOAST_TITLE": title, "TOAST_BODY": body},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT_S,
            creationflags=portable.NO_WINDOW,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return f"{command[0]} does not respond"
    except (OSError, UnicodeError) as error:
        return f"{command[0]} cannot be run: {error}"
    return f"{command[0]}: {done.stderr.decode(errors='replace').strip()[:200]}" if done.returncode else ""


def _command(title: str, body: str, system: str) -> list[str]:
    if system == "win32":
        return ["powershell.exe", "-NoProfile", "-NonInteractive", "-Command", POWERSHELL]
    if system == "darwin":
        return ["osascript", "-e", APPLESCRIPT, "--", title, body]
    body = html.escape(body, quote=False)  # desktops read the body, but not the title, as markup
    if shutil.which("busctl"):
        call = BUS, f"/{BUS.replace('.', '/')}", BUS, "Notify", "susssasa{sv}i"
        return ["busctl", "--user", "--", "call", *call, "p2ptrain", "0", "", title, body, "0", "0", "-1"]
    return ["notify-send", "--", title, body.replace("\\", "\\\\")]  # it expands escapes such as \074


class Tally(Struct, frozen=True):
    """This node's running totals at one time."""

    time: UnixTime = 0.0
    samples: Natural = 0
    loss: float | None = None
    accuracy: float | None = None
    credit: CreditTotals = CreditTotals()
    is_finished: bool = False


class HighlightsRecord(Struct):
    """The contents of `highlights.json`.

    reached: the time and quote of each milestone, by key.
    seen: the totals when the user last looked, or at the first measurement.
    trained_s, solo_s: the time spent training, and the time that one computer would have needed.
    """

    reached: dict[str, tuple[UnixTime, str]] = {}
    latest: Tally = Tally()
    seen: Tally | None = None
    trained_s: float = 0.0
    solo_s: float = 0.0


def summarise(before: Tally, after: Tally, milestones: tuple[Milestone, ...]) -> str:
    """Describe the changes between two tallies; empty if there are none or little time has passed."""
    facts = ["the run finished"] if after.is_finished and not before.is_finished else []
    if before.loss is not None and number(before.loss) != number(after.loss):
        facts.append(f"the loss went from {number(before.loss)} to {number(after.loss)}")
    old, new = before.accuracy, after.accuracy
    if old is not None and new is not None and abs(new - old) > 1e-3:
        facts.append(f"accuracy went from {100 * old:.1f} % to {100 * new:.1f} %")
    if after.samples > before.samples:
        facts.append(f"this computer trained on {after.samples - before.samples:,} examples")
    if (examples := after.credit.checked - before.credit.checked) > 0:
        facts.append(f"{examples:,} of your examples passed peers' checks")
    elif after.samples > before.samples and after.credit.training_s > before.credit.training_s:
        credited = human_seconds(after.credit.training_s - before.credit.training_s)
        facts.append(f"peers credited you with {credited} of training")
    elif (served := after.credit.served_bytes - before.credit.served_bytes) > 0:
        facts.append(f"peers downloaded {human_bytes(served)} of weights from you")
    news = {one.key.partition(":")[0]: one.text for one in milestones if one.time > before.time}
    facts += [news[kind] for kind in ("sentence", "solo", "computers", "examples") if kind in news][:2]
    if not facts or (away_s := after.time - before.time) < AWAY_S:
        return ""
    return f"While you were away ({human_seconds(away_s // 60 * 60)}): {'; '.join(facts)}."


class Highlights:
    """Watches a node. `idle_s` returns the time since the user's last input, if that is known.

    Attributes:
        notifies: whether to show desktop notifications.
        warning: why the last notification failed, if it did.
    """

    def __init__(
        self,
        folder: Path,
        swarm: str,
        node: Node,
        trainer: TrainerProcess,
        credit: Callable[[], OwnCredit],
        idle_s: Callable[[], Seconds | None],
    ) -> None:
        self._file, self._swarm, self._node, self._trainer = folder / FILE, swarm, node, trainer
        self._credit, self._idle_s = credit, idle_s
        self._record = _load(self._file)
        self._written = msgspec.json.encode(self._record)
        self.notifies, self.warning = False, ""
        self._unsent: list[str] = []
        self._at_desk: Tally | None = None
        self._best_loss = math.inf
        self._sample_at = self._notify_at = self._save_at = -math.inf

    @property
    def milestones(self) -> tuple[Milestone, ...]:
        reached = self._record.reached.items()
        return tuple(
            Milestone(key, at, text, quote) for key, (at, quote) in reached if (text := sentence_of(key))
        )

    @property
    def away(self) -> str:
        return summarise(self._record.seen, self._tally(), self.milestones) if self._record.seen else ""

    def mark_seen(self) -> None:
        """Start the next summary from now."""
        if self._record.seen is not None:
            self._record.seen, self._save_at = self._tally(), -math.inf

    def configure(self, *, notifies: bool) -> None:
        """Apply the setting. A first notification shows the user whether they work."""
        if notifies != self.notifies:
            self.notifies, self.warning = notifies, ""
            self._unsent, self._notify_at = ["notifications are on"], -math.inf

    async def run(self) -> None:
        try:
            while True:
                await asyncio.sleep(EVERY_S)
                await self._measure()
                if loop_time() >= self._save_at:
                    self._save_at = loop_time() + SAVE_EVERY_S
                    await asyncio.to_thread(self._save, msgspec.json.encode(self._record))
                if self.notifies:
                    await self._notify()
        finally:
            self._save(msgspec.json.encode(self._record))

    def _tally(self) -> Tally:
        return replace(self._record.latest, time=wall_clock().timestamp())

    async def _measure(self) -> None:
        node, record, row = self._node.view(loop_time(), with_peers=False), self._record, self._credit().row
        credit = replace(row.total, online_s=0) if row else record.latest.credit
        if node.loss is None:  # without a trainer, the earlier figures still hold
            record.latest = replace(record.latest, credit=credit)
            record.seen = record.seen or (self._tally() if credit.served_bytes else None)
            return
        accuracy = None if self._node.setup.manifest.task in TEXT_TASKS else node.accuracy
        record.latest = Tally(0.0, node.samples, node.loss, accuracy, credit, node.state == "finished")
        record.seen = record.seen or self._tally()
        has_improved, self._best_loss = node.loss < self._best_loss, min(node.loss, self._best_loss)
        roles, samples = (
            self._node.roles,
            [one.report.message.samples for one in self._node.reports.entries()],
        )
        measured: dict[str, float] = {"examples": sum(samples)}
        if node.measured_step or not roles.assignment.trains:  # untrained weights are right by chance
            measured["accuracy"] = 100 * (accuracy or 0.0)
        if node.state == "training" and roles.assignment.trains:
            measured["computers"] = 1 + len(roles.partners) if node.step and roles.speed else 1
            solo_s = self._count_solo(node)
            measured["solo"] = solo_s if has_improved else 0.0  # on a plateau, more steps are not better
        for key in newly_reached(measured, record.reached):
            self._reach(key)
        if node.state == "training" and node.measured_step and "sentence:1" not in record.reached:
            await self._look_for_sentence()

    def _count_solo(self, node: NodeView) -> Seconds:
        """Return the longest mark of one computer's time that the swarm has beaten in less time."""
        record, roles = self._record, self._node.roles
        speedup = node.together.speedup if roles.partners and roles.speed else None
        record.trained_s += EVERY_S
        # Compare with this computer or the median member, whichever is faster.
        record.solo_s += EVERY_S * (speedup or 1.0) * min(1.0, roles.speed or 1.0)
        return max(
            (mark for mark in SOLO_S if record.trained_s < mark <= record.solo_s / SOLO_MARGIN), default=0
        )

    async def _look_for_sentence(self) -> None:
        if not self._trainer.writes_text or (began := loop_time()) < self._sample_at:
            return
        try:
            reply = await self._trainer.sample(SampleRequest("", wants_sentence=True))
        except P2PTrainError as error:
            logger.debug("no longer looking for a first sentence: %s", error.message)
            self._trainer.writes_text = False  # until the next trainer starts
            return
        # The first sample also reads the training text, so its duration says nothing about the next.
        took_s = loop_time() - began if math.isfinite(self._sample_at) else 0.0
        self._sample_at = began + min(AWAY_S, took_s / SAMPLING_SHARE)
        if reply.text:
            self._reach("sentence:1", clean(reply.text, 200))

    def _reach(self, key: str, quote: str = "") -> None:
        self._record.reached[key], self._save_at = (wall_clock().timestamp(), quote), -math.inf
        text = milestone(self.milestones[-1])
        logger.info("milestone: %s", text, extra={"event": "milestone"})
        self._unsent.append(text)

    async def _notify(self) -> None:
        """Notify a user who is at the computer. After an absence, one summary replaces the milestones."""
        if (self._idle_s() or 0.0) > 6 * EVERY_S:
            return
        before, self._at_desk = self._at_desk, self._tally()
        text = summarise(before, self._at_desk, self.milestones) if before else ""
        if not text and loop_time() >= self._notify_at:
            text = "; ".join(self._unsent[-3:])
        if text:
            self._unsent, self._notify_at = [], loop_time() + NOTIFY_EVERY_S
            error = await in_daemon_thread(show_notification, self._swarm, text)
            self.warning = error and f"desktop notifications do not work: {error}"

    def _save(self, data: bytes) -> None:
        try:
            if data != self._written:
                durable.write(self._file, data)
                self._written = data
        except OSError as error:
            logger.warning("%s cannot be written: %s", self._file, error.strerror)


def _load(file: Path) -> HighlightsRecord:
    try:
        return durable.read(file, HighlightsRecord) or HighlightsRecord()
    except OSError as error:
        logger.warning("%s cannot be read, so milestones start afresh: %s", file, error)
    return HighlightsRecord()
