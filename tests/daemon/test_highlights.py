"""Milestones, the summary after an absence, and desktop notifications."""

import asyncio
import os
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from lab.whole.loop import VirtualLoop
from p2ptrain.coordination.pacing import TogetherView
from p2ptrain.daemon.reporting import highlights
from p2ptrain.daemon.reporting.highlights import FILE, Highlights, show_notification
from p2ptrain.membership.credit.table import OwnCredit
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.node.lifecycle import NodeView
from p2ptrain.protocol.inputs import Assigned
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.process.messages import SampleReply
from p2ptrain.trainer.sentences import whole_sentence
from tests.systems import windows_lacks


class Desk:
    """Stands in for the node, the trainer and the user."""

    def __init__(self, folder):
        self.folder, self.loop, self.reports = folder, VirtualLoop(), ReportStore()
        self.roles = SimpleNamespace(assignment=Assigned(), partners=[], speed=None)
        self.shown = NodeView("training", "", "", "", 1, 32, 0, 2.0, 0.1, *[None] * 3, 0, 8, (), False, 1)
        self.notified, self.idle_s, self.writes_text = [], 0.0, False
        self.setup = SimpleNamespace(manifest=Manifest(name="ours", task="digits"))
        self.restart()

    def restart(self):
        self.told = Highlights(self.folder, "ours", self, self, OwnCredit, lambda: self.idle_s)

    def view(self, *_, **__):
        return self.shown

    async def sample(self, _):
        return SampleReply(1, "I will not go\x1b there.")

    def spend(self, seconds, **changes):
        """Let time pass, and return the milestones' keys."""
        self.shown = replace(self.shown, **changes)
        with pytest.raises(TimeoutError):
            self.loop.run_until_complete(asyncio.wait_for(self.told.run(), seconds + 1))
        return [one.key for one in self.told.milestones]


@pytest.fixture
def desk(tmp_path, monkeypatch):
    made = Desk(tmp_path)
    monkeypatch.setattr(highlights, "wall_clock", lambda: datetime.fromtimestamp(made.loop.time(), UTC))
    monkeypatch.setattr(highlights, "show_notification", lambda _, text: made.notified.append(text) or "")
    yield made
    made.loop.close()


def test_a_language_model_has_no_accuracy_to_celebrate(desk):
    desk.setup.manifest = Manifest(name="ours", task="text")
    assert desk.spend(60, accuracy=0.6) == []


def test_a_milestone_comes_once_and_survives_a_restart(desk):
    assert desk.spend(10, accuracy=0.5, measured_step=0) == []
    assert desk.spend(10, accuracy=0.91, measured_step=9) == ["accuracy:90"]
    first = desk.told.milestones
    desk.restart()
    desk.spend(10, accuracy=0.86)
    desk.spend(10, accuracy=0.92)
    assert desk.told.milestones == first
    desk.writes_text = True
    assert desk.spend(30) == ["accuracy:90", "sentence:1"]
    assert desk.told.milestones[-1].quote == "I will not go· there."
    assert desk.notified == []


@pytest.mark.parametrize(("speedup", "speed", "beats"), [(3, 1, True), (1.1, 1, False), (9, 0.1, False)])
def test_beating_one_computer_takes_a_clear_speedup_and_a_better_loss(desk, speedup, speed, beats):
    desk.roles.partners, desk.roles.speed = ["a", "b"], speed
    assert desk.spend(3400, together=TogetherView(3, speedup)) == ["computers:2"]
    assert ("solo:3600" in desk.spend(10, loss=1.0)) == beats
    desk.spend(3000)
    assert ("solo:3600" in desk.spend(10, loss=0.5)) == beats


def test_the_summary_lasts_until_it_is_seen(desk):
    desk.spend(10)
    desk.spend(600, accuracy=0.2, samples=5032)
    assert desk.told.away == ""
    desk.spend(1300)
    desk.restart()
    desk.spend(10, state="paused", loss=None, samples=0)
    assert "10.0 % to 20.0 %" in desk.told.away
    assert "5,000 examples" in desk.told.away
    desk.told.mark_seen()
    desk.spend(2000)
    assert desk.told.away == ""


def test_notifications_wait_for_the_user(desk):
    desk.told.notifies = True
    desk.spend(10, accuracy=0.5)
    desk.spend(10, accuracy=0.8)
    desk.idle_s = 999
    desk.spend(2000, accuracy=0.9)
    assert len(desk.notified) == 1
    desk.idle_s = 0
    desk.spend(700)
    assert ["80.0 % to 90.0 %" in text for text in desk.notified] == [False, True]


@pytest.mark.parametrize("data", [b"", b"\xff", b'{"reached": {"accuracy:90": [1e99, ""]}}'])
def test_a_damaged_file_is_replaced(desk, data):
    (desk.folder / FILE).write_bytes(data)
    desk.restart()
    assert desk.spend(10, accuracy=0.5) == ["accuracy:50"]


@pytest.mark.parametrize(
    ("output", "found"),
    [
        ("KING:\nThe cat sat on\nthe old mat. Xq", "The cat sat on the old mat."),
        ("Mat old the on sat cat.", ""),
        ("The cat sat.", ""),
        ("The cat sat on the old mat", ""),
        ("xq The cat sat on the old mat.", ""),
    ],
)
def test_a_whole_sentence_has_a_start_an_end_and_known_word_pairs(output, found):
    assert whole_sentence(output, lambda: "The cat sat on the floor, by the old mat.") == found


@windows_lacks("shell scripts, which play the tools")
@pytest.mark.parametrize(
    ("system", "tool"),
    [("linux", "busctl"), ("linux", "notify-send"), ("darwin", "osascript"), ("win32", "powershell.exe")],
)
def test_notification_text_is_passed_as_data(tmp_path, monkeypatch, system, tool):
    monkeypatch.setenv("PATH", os.fspath(tmp_path))
    assert "cannot be run" in show_notification("ours", "hello", system)
    (tmp_path / tool).write_text('#!/bin/sh\nprintf "%s\\0" "$TOAST_BODY" "$@" > "$0.args"')
    (tmp_path / tool).chmod(0o700)
    text = "-e \"'; $(marker) <b>"
    assert show_notification("ours\0", text, system) == ""
    variable, *arguments = (tmp_path / f"{tool}.args").read_text().split("\0")
    expected = {"win32": [], "darwin": [text], "linux": [text.replace("<b>", "&lt;b&gt;")]}[system]
    assert (variable, [one for one in arguments if "marker" in one]) == (text, expected)
    assert all(arguments.index("--") < arguments.index(one) for one in expected)
