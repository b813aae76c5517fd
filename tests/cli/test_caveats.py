"""What the commands say about a score, and about a friend's units."""

import json
import re
from random import Random
from urllib.parse import urlsplit

import pytest

from lab.daemon.helpers import until
from lab.own_files import own_cache, write_story, write_table
from p2ptrain.protocol.scorecard import TOO_GOOD
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import loader
from tests.cli.friends import said
from tests.page.helpers import fetch

pytestmark = pytest.mark.usefixtures(own_cache.__name__, "forked_trainers")


def flats(file, unit=1):
    rng = Random(unit)
    areas = [rng.uniform(30, 140) for _ in range(100)]
    rows = [[f"{one:.2f}", f"{(3000 * one + rng.gauss(0, 50_000)) / unit:.0f}"] for one in areas]
    return write_table(file, [["area", "price"], *rows])


def test_every_screen_marks_the_score_once_the_ledger_is_lost(home, tmp_path):
    def finish():
        home.start()
        return home.until(lambda status: status.trainer_pid and status.scorecard, "it does not finish")

    home.found("--data", flats(tmp_path / "a.csv"), "--set", "target=price", "--steps", "20", task="table")
    assert not finish().caveats
    assert home.terminate() == 0
    said(home, "evaluate", "--data", flats(tmp_path / "other.csv", 2), "--split", "test")
    assert TOO_GOOD not in said(home, "evaluate")
    for prefix in (swarm_files.LEDGER_PREFIX, swarm_files.COPY_PREFIX):
        for file in home.folder.path.glob(f"*/{prefix}*"):
            file.write_bytes(b"")

    loader.load_cached.cache_clear()  # the commands here share one process
    finish()
    home.until(lambda status: status.caveats, "the daemon does not tell")
    assert TOO_GOOD in " ".join(said(home, "status").split())
    address = urlsplit(re.findall(r"http://\S+", said(home, "page", "--no-open"))[0])
    until(lambda: b"may be too good" in fetch(address.port, address.path)[1], "the page does not tell")
    assert home.terminate() == 0
    for command in (["evaluate"], ["history"], ["export", "-o", tmp_path / "model.safetensors"]):
        assert TOO_GOOD in said(home, *command)
    assert TOO_GOOD in json.loads((tmp_path / "model.json").read_bytes())["caveats"][0]
    assert not json.loads((tmp_path / "model.json").read_bytes())["settings"]["digest"]
    said(home, "export", "--as=state_dict", "-o", tmp_path / "model")
    said(home, "report", "-o", tmp_path / "report.html")
    for file in ("model/README.md", "report.html"):
        assert TOO_GOOD in (tmp_path / file).read_text("utf-8").lower()


def test_a_friend_must_agree_to_another_unit(homes, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    founder.found("--data", flats(tmp_path / "a.csv"), "--set", "target=price", task="table")
    founder.start_paused()
    said(friend, "join", founder.invite(), "--yes", "--no-start", "--data", flats(tmp_path / "alike.csv"))
    refused = friend.call("start", "--data", flats(tmp_path / "thousands.csv", 1000))
    assert refused.code
    assert "another unit or scale? `price`" in refused.err
    assert friend.folder.own_data().path.endswith("alike.csv")
    assert "`price`" in said(friend, "join", founder.invite(), "--yes", "--data", tmp_path / "thousands.csv")
    assert friend.folder.own_data().path.endswith("thousands.csv")


def test_an_earlier_stage_is_scored_on_its_own_text(home, tmp_path):
    def tested(*options):
        said(home, "export", "-o", tmp_path / "model.safetensors", *options)
        card = json.loads((tmp_path / "model.json").read_bytes())
        loader.load_cached.cache_clear()
        return card["loss"], card["caveats"]

    first, second = write_story(tmp_path / "first.txt"), tmp_path / "second.txt"
    second.write_text(first.read_text("utf-8")[::-1], "utf-8")
    home.found("--data", first, "--set=size=140k", "--set=context=32", "--steps=5", task="text")
    home.start()
    home.until(lambda status: status.node.test_loss is not None, "it does not finish", 240)
    assert home.terminate() == 0
    before = tested()
    said(home, "swarm", "next", "--data", second, "--tokens", "5k", "--yes")
    assert tested("--stage=1") == before
    assert tested() != before
    assert not tested()[1]
