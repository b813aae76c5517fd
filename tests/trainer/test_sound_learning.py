"""Real learning raises no alarm. `benchmarks.days.sound` has longer stories and larger models."""

import sysconfig
from pathlib import Path

import pytest

from lab.days import sound


@pytest.fixture
def text(tmp_path):
    file = tmp_path / "code.txt"
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    file.write_text("".join(one.read_text("utf-8") for one in modules[:60])[:600_000], "utf-8")
    return file


def test_a_second_stage_raises_the_loss_but_no_alarm(text):
    start = sound.first_stage(text, "140k", steps=500)
    task = sound.task_for(text, start=start, lr=0.02)
    story = sound.Story(task, [text], [("0..1", 0, 130)], planned=4000)
    figures = sound.SoundRun(story, seed=1).finish().figures()
    assert figures["rise"] > 0.05
    assert (figures["probations"], figures["alarms"]) == (0, 0)
    assert figures["kept"] > 0.9
