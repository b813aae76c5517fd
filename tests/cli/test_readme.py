"""The README's two runs, with the commands that it shows. Only the model is made smaller."""

import re

import pytest

from lab.daemon.helpers import ROOT, until
from lab.own_files import own_cache  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from tests.cli.readme import SMALL, commands, real_run

pytestmark = pytest.mark.filterwarnings("ignore")


def test_hosting_begins_with_the_readmes_real_run():
    first_block = (ROOT / "docs" / "HOSTING.md").read_text("utf-8").split("```")[1]
    assert "--people 12" in first_block
    assert commands("docs/HOSTING.md", "--people 12") == commands("README.md", "--people 12")


@pytest.mark.usefixtures("forked_trainers")
def test_the_first_run_ends_with_a_sample_and_the_next_step(home):
    (start,) = commands("README.md", "python-docs")
    assert home.call("swarm", "create", *start[1:], *SMALL, "--steps=4").code == 0
    home.start()
    log = home.home / "start.log"
    until(lambda: "press Ctrl+C to quit" in log.read_text("utf-8"), "it does not end", 120)
    ending = log.read_text("utf-8").partition("the run has finished")[2]
    assert re.search(r"bits per byte.*\nthe model writes:\n  \| \S", ending)
    assert "p2ptrain advise text --people 12" in ending


@pytest.mark.usefixtures("forked_trainers")
def test_the_real_run_carries_the_founders_work_to_a_friend_who_comes_later(homes, server, hub, tmp_path):
    real_run(server, homes("founder"), homes("friend"), hub, tmp_path)
