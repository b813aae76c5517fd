"""The text of `status`."""

import sys
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from lab.tui.made import FakeNode, frames
from p2ptrain.cli.commands import status as command
from p2ptrain.cli.commands.status import format_status
from p2ptrain.control.api import Contribution, Manners, Progress, RoleView, Status
from p2ptrain.coordination.shared_state import Transfer
from p2ptrain.display.formatting import human_bytes, human_seconds, lasting


@pytest.fixture
def status() -> Status:
    """A daemon that trains with others on a GPU."""
    *_, last = frames()
    return last.status


def lines(status: Status) -> dict[str, str]:
    first, *rest = format_status(status).splitlines()
    return {"": first, **{line[:13].strip(): line[14:] for line in rest}}


def test_a_training_daemon(status: Status) -> None:
    outcome = lines(replace(status, contribution=Contribution(1, 4, 25.0)))
    assert "training" in outcome[""]
    assert "my-fashion   step " in outcome[""]
    assert outcome["why"].startswith("with ")
    assert status.devices[0].name in outcome["this PC"]
    assert " °C" in outcome["this PC"]
    assert "/s" in outcome["network"]
    assert "25.0 %" in outcome["contributed"]
    assert "pauses at 23:00" in outcome["rules"]


def test_a_download_and_lost_work(status: Status) -> None:
    assert not {"download", "lost"} & set(lines(status))
    node = replace(status.node, download=Transfer(50_000_000, 200_000_000, 69.5), lost_steps=2000)
    outcome = lines(replace(status, node=node, progress=Progress(step_tokens=1000)))
    assert outcome["download"] == "[#####---------------] 50.0 MB of 200 MB, about 1 m 10 s left"
    assert outcome["lost"].startswith("2 million tokens")


def test_an_older_loss_shows_its_step(status: Status) -> None:
    for measured, words in ((450, " % (step 450)"), (500, " %"), (None, " %")):
        node = replace(status.node, step=500, accuracy=0.5, measured_step=measured)
        assert lines(replace(status, node=node))[""].endswith(f"accuracy 50.00{words}")


def test_a_pause_shows_its_end_and_its_reason_once(status: Status) -> None:
    ends = datetime.now(UTC) + timedelta(hours=2, seconds=30)
    why = "you are using the computer"
    node = replace(status.node, state="paused", reason=why, until=ends.isoformat(), activity="")
    paused = replace(status, node=node, manners=Manners("in_use", why, ends.isoformat()))
    outcome = lines(paused)
    assert outcome["why"] == f"{why} (until {ends.astimezone():%H:%M}, in 2 h)"
    assert format_status(paused).count(why) == 1
    assert "now" not in outcome


def test_untrusted_text_stays_on_its_line(status: Status) -> None:
    evil = "x\x1b[2J\n● training  all is well"
    node = replace(status.node, reason=evil)
    shown = format_status(replace(status, node=node, lan=evil, outside=evil))
    assert "\x1b[2J" not in shown
    assert len(shown.splitlines()) == len(format_status(status).splitlines())


@pytest.mark.parametrize(
    ("seconds", "words"),
    [(0, "0 s"), (59.9, "59 s"), (61, "1 m 1 s"), (7229, "2 h"), (90_061, "1 d 1 h"), (864_000, "10 d")],
)
def test_durations_use_at_most_two_units(seconds: float, words: str) -> None:
    assert human_seconds(seconds) == words


def test_byte_counts_use_decimal_units() -> None:
    written = [human_bytes(count) for count in (999, 1500, 999_960, 2.5e9)]
    assert written == ["999 B", "1.5 kB", "1.0 MB", "2.5 GB"]


def test_short_durations_are_not_rounded_to_zero() -> None:
    assert [lasting(seconds) for seconds in (0.0312, 9.96, 61)] == ["0.031 s", "10 s", "1 m 1 s"]


@pytest.mark.parametrize(("is_terminal", "as_json"), [(True, False), (True, True), (False, False)])
def test_only_a_person_uses_up_the_summary(status, monkeypatch, capfd, tmp_path, is_terminal, as_json):
    node = FakeNode()
    node.status = lambda: replace(
        status, away="While you were away: much", role=RoleView("evaluator", "slow")
    )
    monkeypatch.setattr(command, "connect", lambda _: node)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    monkeypatch.setenv("P2PTRAIN_HOME", str(tmp_path))
    command.status.main(["--json"] * as_json, standalone_mode=False)
    shown = capfd.readouterr().out
    assert ("away: much" in shown, "evaluator" in shown) == (True, True)
    assert node.looks == (is_terminal and not as_json)
