"""Follows the README, with the commands that it shows. Only the model is made smaller."""

import re

from lab.daemon.helpers import ROOT
from lab.own_files import records, write_parquet
from tests.systems import shell_words

SMALL = "--set=size=140k", "--set=context=32", "--set=batch_size=4"


def commands(page, start):
    """Return the words of the commands in the code block that has `start`."""
    blocks = (ROOT / page).read_text("utf-8").split("```")[1::2]
    (block, *_) = (one for one in blocks if start in one)
    lines = [line.partition("  #")[0] for line in block.splitlines() if line.startswith("p2ptrain")]
    return [shell_words(line.strip())[1:] for line in lines]


def real_run(server, founder, friend, hub, folder):
    """Let the server carry the founder's work over a restart, to a friend. Return the invite."""
    write_parquet(folder / "web" / "sample" / "100BT" / "0.parquet", records(4000), 20)
    hub.add("HuggingFaceFW/fineweb-edu", folder / "web")
    pair, start, join = commands("README.md", "--people 12")

    address = server.command(*pair, *server.ports).split()[-1]
    words = [address if word == "CODE@HOST" else word for word in start]
    invite = re.search(
        r"p2ptrain join (p2pt1\w+)", founder.command(*words, *SMALL, "--tokens=100M", "--yes")
    )[1]
    founder.until(lambda status: status.node.step > 50, "the founder does not train", 240)
    founder.command("stop")
    carried = server.until(
        lambda status: status.progress.steps > 50, "the server has no model"
    ).progress.steps

    server.command("stop")
    server.command(*pair)

    friend.command(*[invite if word == "INVITE" else word for word in join], "--yes", "-d")
    done = friend.until(lambda status: status.node.step > 0, "the friend does not train", 240)
    assert done.progress.steps >= carried
    return invite
