"""Real daemons race for the learning rate."""

import math
from random import Random

import pytest
import torch
from safetensors.torch import load_file

from lab.own_files import own_cache, write_table  # noqa: F401

TOO_HIGH = 0.1


def rings(rows=4000):
    rng = Random(0)
    points = [(rng.uniform(-1, 1), rng.uniform(-1, 1)) for _ in range(rows)]
    return [
        ["x", "y", "ring"],
        *([f"{x:.3f}", f"{y:.3f}", "ab"[math.hypot(x, y) < 0.8]] for x, y in points),
    ]


@pytest.mark.usefixtures("forked_trainers")
def test_one_of_three_is_killed_in_the_race_and_the_others_end_with_one_model(homes, tmp_path):
    members = founder, friend, victim = [homes(name) for name in ("founder", "friend", "victim")]
    table = write_table(tmp_path / "rings.csv", rings())
    settings = "--set=target=ring", f"--set=lr={TOO_HIGH}", "--set=race=true", "--steps=3000"
    founder.found("--data", str(table), "--share-data", "--yes", *settings, task="table")
    founder.start_paused()
    for member in (friend, victim):
        assert member.call("join", founder.invite(), "--yes").code == 0
        member.start_paused()
    victim.call("resume")  # first, or on a busy machine it might only take the others' result
    victim.until(lambda status: status.node.race, "the trainer does not start")
    for member in (founder, friend):
        member.call("resume")
    racing = victim.until(lambda status: status.node.step, "the race does not begin")
    victim.kill()
    assert racing.node.race.startswith("heat")

    ends = [
        one.until(lambda status: status.node.test_loss, "the run does not end", 240) for one in members[:2]
    ]
    assert ends[0].node.race == ends[1].node.race
    assert float(ends[0].node.race.split()[-1]) < TOO_HIGH / 2
    assert ends[0].node.race in founder.call("status").out
    assert min(one.node.test_accuracy for one in ends) > 0.93
    files = [tmp_path / f"{at}.safetensors" for at in range(2)]
    for member, file in zip(members, files, strict=False):
        assert member.call("export", "--last", "-o", file).code == 0
    torch.testing.assert_close(*map(load_file, files))
