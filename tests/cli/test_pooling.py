"""The guide to pooling data, command by command, and its example."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.daemon.helpers import ROOT
from lab.own_files import own_cache, write_pictures, write_resnet
from tests.cli.friends import said, solved_from
from tests.systems import shell_words

pytestmark = pytest.mark.usefixtures(own_cache.__name__)


@pytest.mark.usefixtures("forked_trainers")
def test_two_friends_follow_the_guide(homes, tmp_path, monkeypatch):
    founder, friend = homes("founder"), homes("friend")
    monkeypatch.chdir(tmp_path)
    write_pictures(Path("photos"), ["red", "blue"], 20)
    owls = (write_pictures(Path("their-photos"), ["green"], 20) / "green").rename("their-photos/owls")
    shutil.copy(owls / "0.png", "new.jpg")
    Path("timm").mkdir()
    write_resnet(Path("timm", "vit_small_patch14_dinov2.lvd142m"))
    page = (ROOT / "docs" / "POOLING.md").read_text("utf-8")
    commands = map(shell_words, re.findall(r"^p2ptrain (.*)", page, re.M))
    start, invite, join, privacy, status, evaluate, try_, export, stop, restart = commands

    founder.command(*start, "--set=size=32")
    link = founder.call(*invite, "--yes").out.strip()
    friend.command(*(link if word == "INVITE" else word for word in join), "--yes")
    for home in (founder, friend):
        solved_from(home, 2)
    assert "stay here" in said(friend, *privacy)
    assert "on your own test data" in said(founder, *status)
    assert re.search(r"RECALL.*joining|joining.*RECALL", said(founder, *evaluate), re.S)
    assert "owls" in said(founder, *try_).split("%")[0]
    said(founder, *try_, "--personal")
    said(founder, *export)
    assert Path("our-model", "model.safetensors").exists()

    def pictures():
        return sum(one["pictures"] for one in founder.call("swarm", "summaries", "--json").json["summaries"])

    before = pictures()
    for file in (write_pictures(Path("more"), ["lime"], 10) / "lime").iterdir():
        file.rename(owls / f"more-{file.name}")
    said(friend, *stop)
    friend.command(*restart)
    founder.until(lambda _: pictures() > before, "the new photos are not learnt", 240)


def test_the_example_ends_with_a_model_of_all_ten_digits():
    example = ROOT / "examples" / "two_friends.py"
    done = subprocess.run([sys.executable, example], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    recalls = [float(one) for one in re.findall(r"^[a-z]+ +([\d.]+) % +[\d.]+ %", done.stdout, re.M)]
    assert len(recalls) == 10, done.stdout
    assert min(sum(recalls[:5]), sum(recalls[5:])) / 5 > 50, done.stdout
