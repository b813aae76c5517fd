"""The README's two runs, with the commands that it shows. Only the model is made smaller."""

import re
from pathlib import Path

import pytest

from tests.cli.test_server_pairing import server  # noqa: F401
from tests.cli.test_stages import TINY
from tests.daemon.helpers import until
from tests.own_files import own_cache, records, write_parquet  # noqa: F401
from tests.stand_in_hub import running_hub  # noqa: F401
from tests.systems import shell_words
from tests.tasks.test_hub_data import small_shards  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore")

ROOT = Path(__file__).parents[2]
SMALL = [one for one in TINY if "reader" not in one]


def commands(page, start):
    """Return the words of the commands in the code block that has `start`."""
    blocks = (ROOT / page).read_text("utf-8").split("```")[1::2]
    (block, *_) = (one for one in blocks if start in one)
    lines = [line.partition("  #")[0] for line in block.splitlines() if line.startswith("p2ptrain")]
    return [shell_words(line.strip())[1:] for line in lines]


def test_hosting_begins_with_the_readmes_real_run():
    first_block = (ROOT / "docs" / "HOSTING.md").read_text("utf-8").split("```")[1]
    assert "--people 12" in first_block
    assert commands("docs/HOSTING.md", "--people 12") == commands("README.md", "--people 12")


@pytest.mark.usefixtures("forked_trainers")
def test_the_first_run_ends_with_a_sample_and_the_next_step(home):
    (start,) = commands("README.md", "python-docs")
    assert home.call("config", "set", "training.compile", "false").code == 0
    assert home.call("swarm", "create", *start[1:], *SMALL, "--steps=4").code == 0
    home.start()
    log = home.home / "start.log"
    until(lambda: "press Ctrl+C to quit" in log.read_text("utf-8"), "it does not end", 120)
    ending = log.read_text("utf-8").partition("the run has finished")[2]
    assert re.search(r"bits per byte.*\nthe model writes:\n  \| \S", ending)
    assert "p2ptrain advise text --people 12" in ending


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_the_real_run_carries_the_founders_work_to_a_friend_who_comes_later(homes, server, hub, tmp_path):  # noqa: F811
    write_parquet(tmp_path / "web" / "sample" / "100BT" / "0.parquet", records(4000), 20)
    hub.add("HuggingFaceFW/fineweb-edu", tmp_path / "web")
    founder, friend = homes("founder"), homes("friend")
    pair, start, join = commands("README.md", "--people 12")
    for home in (founder, friend):
        assert home.call("config", "set", "training.compile", "false").code == 0

    address = server.command(*pair, *server.ports).split()[-1]
    words = [address if word == "CODE@HOST" else word for word in start]
    link = re.search(r"http\S+#p2pt1\w+", founder.command(*words, *SMALL, "--tokens=100M", "--yes"))[0]
    founder.until(lambda status: status.node.step > 50, "the founder does not train", 240)
    founder.command("stop")
    carried = server.until(
        lambda status: status.progress.steps > 50, "the server has no model"
    ).progress.steps

    friend.command(*[link if word == "LINK" else word for word in join], "--yes")
    done = friend.until(lambda status: status.node.step > 0, "the friend does not train", 240)
    assert done.progress.steps >= carried
