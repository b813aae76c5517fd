"""The core works without the tasks `table` and `pictures`, and with a task that it has never seen."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

import p2ptrain
from lab.daemon.helpers import until
from lab.own_files import own_cache  # noqa: F401
from p2ptrain.node.strategies import names
from tests.cli.friends import said, solved_from
from tests.cli.readme import SMALL, commands

MODULE = "class_means"
CENTRES = (4.0, 0.0), (-4.0, 0.0), (0.0, 6.0)

SIMULATING = """
import json, p2ptrain
from p2ptrain.node.strategies import names
from p2ptrain.sim.conformance import scenario
from p2ptrain.sim.scenario import run
finished = {one: run(scenario(one, peers=3, steps=100)).finished_share for one in names()}
print(json.dumps([p2ptrain.__file__, finished]))
"""


@pytest.fixture
def smaller_copy(tmp_path, monkeypatch):
    """Have child processes run a copy of p2ptrain without those two folders."""
    copy = tmp_path / "copy" / "p2ptrain"
    shutil.copytree(Path(p2ptrain.__file__).parent, copy)
    for task in ("table", "pictures"):
        shutil.rmtree(copy / "tasks" / task)
    monkeypatch.setenv("PYTHONPATH", str(copy.parent), prepend=os.pathsep)
    monkeypatch.chdir(copy.parent)
    return copy


def test_every_strategy_finishes_without_tables_and_pictures(smaller_copy):
    done = subprocess.run([sys.executable, "-c", SIMULATING], capture_output=True, check=True)
    source, finished = json.loads(done.stdout)
    assert Path(source).parent == smaller_copy
    assert finished == dict.fromkeys(names(), 1.0)


def test_the_readmes_first_run_needs_neither(smaller_copy, home):
    home.is_forked = False
    assert " table " not in home.command("task", "list")
    (start,) = commands("README.md", "python-docs")
    home.start(*start, *SMALL, "--steps=4")
    log = home.home / "start.log"
    until(lambda: "press Ctrl+C to quit" in log.read_text("utf-8"), "it does not end", 240)
    assert "the model writes:" in log.read_text("utf-8")


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """Imitate what pip installs."""
    site = tmp_path / "site"
    (info := site / f"{MODULE}-1.0.dist-info").mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: class-means\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[p2ptrain.tasks]\nclass-means = {MODULE}:task\n")
    shutil.copy(Path(__file__).with_name(MODULE) / f"{MODULE}.py", site)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    monkeypatch.syspath_prepend(site)
    yield
    sys.modules.pop(MODULE, None)


def write_points(file, classes):
    rng = Random(1)
    rows = [(*(rng.gauss(one, 0.5) for one in CENTRES[label]), label) for label in classes for _ in range(40)]
    file.write_text("\n".join(",".join(map(str, row)) for row in rows))
    return file


@pytest.mark.usefixtures("installed")
def test_two_members_pool_the_summaries_of_an_installed_task(homes, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    founder.is_forked = friend.is_forked = False  # a fork server lacks the new path
    founder.found("--data", write_points(tmp_path / "ours.csv", [0, 1]), task="class-means")
    assert founder.folder.manifest().summaries == "solved"
    founder.start()
    solved_from(founder, 1)
    assert "class 2" not in said(founder, "try", "[0.0, 6.0]")

    theirs = write_points(tmp_path / "theirs.csv", [2])
    assert "keep a summary" in said(friend, "join", founder.invite(), "--yes", "--data", theirs)
    friend.start()
    for home in (founder, friend):
        assert solved_from(home, 2).node.step == 0
        assert "the head solved from the points of 2 members" in said(home, "status")
        answers = [said(home, "try", json.dumps(centre)) for centre in CENTRES]
        assert all(f"class {label}" in answer for label, answer in enumerate(answers)), answers
