"""Real daemons with tables: each member sees whether joining has helped, and can take a model of its own."""

import runpy
import sys
from random import Random

import pytest

from lab.own_files import own_cache, write_story, write_table
from tests.cli.friends import said

pytestmark = pytest.mark.usefixtures(own_cache.__name__, "forked_trainers")


def prices(file, slope):
    rng = Random(slope)
    sizes = [rng.uniform(-1, 1) for _ in range(400)]
    rows = [[f"{one:.4f}", f"{5000 + slope * one + rng.gauss(0, 20):.1f}"] for one in sizes]
    return write_table(file, [["size", "price"], *rows])


def test_members_whose_rows_contradict_are_told_so_and_get_their_own_models(homes, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    ours, theirs = prices(tmp_path / "ours.csv", 1000), prices(tmp_path / "theirs.csv", -1000)
    founder.found("--data", ours, "--set", "target=price", "--steps", "300", task="table")
    founder.start_paused()
    said(friend, "join", founder.invite(), "--yes", "--data", theirs)
    friend.start()
    founder.until(lambda status: any(one.connected for one in status.node.peers), "they do not meet")
    said(founder, "resume")
    for home in (founder, friend):
        home.until(lambda status: status.scorecard and status.scorecard.gain, "nothing is compared", 240)
    loser = max((founder, friend), key=lambda home: home.now().scorecard.gain.together)
    assert "joining did not help on your own test data: RMSE" in " ".join(said(loser, "status").split())
    said(founder, "stop")
    said(friend, "stop")

    assert "joining did not help" in said(loser, "evaluate", "--common")
    said(loser, "report", "-o", tmp_path / "report.html")
    assert "RMSE; lower is better" in (tmp_path / "report.html").read_text("utf-8")

    def error(*options):
        return loser.call("evaluate", "--json", *options).json["scorecard"]["of_number"]["rmse"]

    common = error("--common")
    assert error() == error("--personal") < common / 3
    assert error("--common") == common
    assert "your own model" in said(loser, "export", "--as=state_dict", "-o", tmp_path / "own")
    assert "your own model" in (tmp_path / "own" / "README.md").read_text("utf-8")
    exported = runpy.run_path(str(tmp_path / "own" / "predict.py"))["predict"](ours)
    sys.path.pop(0)
    said(loser, "try", ours, "-o", tmp_path / "tried.csv")
    tried = (tmp_path / "tried.csv").read_text("utf-8-sig").split("\n")[1:-1]
    assert [float(line.split(",")[-1]) for line in tried] == pytest.approx(exported, abs=1)


def test_a_text_gets_a_model_of_its_own_too(home, tmp_path):
    story = write_story(tmp_path / "story.txt")
    home.found("--data", story, "--set=size=140k", "--set=context=32", "--steps=5", task="text")
    home.start()
    home.until(lambda status: status.node.test_loss is not None, "it does not finish", 240)
    said(home, "stop")
    common, own = (home.call("evaluate", "--json", *more).json["loss"] for more in ((), ("--personal",)))
    assert own < common


def test_a_model_of_ones_own_needs_own_files(home):
    home.found(task="digits")
    assert "needs a swarm in which you train on your own files" in home.call("try", "--personal").err
