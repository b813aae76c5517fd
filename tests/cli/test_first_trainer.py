"""The process that drafts a swarm for `start` goes on as its trainer, or else ends."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager

import psutil
import pytest

from lab.daemon.helpers import MARK, PATIENCE_S, until
from lab.own_files import own_cache, write_story, write_table  # noqa: F401
from p2ptrain.cli.common.starting.spare import Spare

BOTH = pytest.mark.parametrize("how", [(), ("-d",)], ids=["foreground", "background"])
TINY = "--set=size=140k", "--set=context=32", "--set=batch_size=4", "--steps=6"


@contextmanager
def started(home, *words):
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.home), "start", *map(str, words)]
    marked = os.environ | {MARK: str(home.home)}
    with open(home.home.parent / "said.txt", "w") as file:  # Wine's desktop would keep a pipe open
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=file, env=marked)
    with process:
        try:
            yield process
        finally:
            process.kill()


def said_by(command, home):
    command.wait(4 * PATIENCE_S)
    return (home.home.parent / "said.txt").read_text("utf-8")


def is_drafter(process):
    return any(one.endswith("first_trainer") for one in process.cmdline())


def drafter_of(command):
    found = []

    def has_begun():
        found.extend(filter(is_drafter, psutil.Process(command.pid).children(recursive=True)))
        return found

    until(has_begun, "nothing drafts the swarm")
    return found[-1]  # on Windows, the child of a launcher


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def trained(home, *words):
    """Return the test loss of a whole run, and whether its drafter has trained it."""
    with started(home, *words) as command:
        drafter = drafter_of(command)
        until(lambda: (home.home / "daemon.log").exists() and " tested" in home.log, "no result", 300)
        status = home.call("status", "--json").json
        home.call("stop")
        command.wait(PATIENCE_S)
    until(lambda: has_ended(drafter), "the drafter lives on")
    return status["node"]["test_loss"], f"{drafter.pid}" == f"{status['trainer_pid']}"


@BOTH
def test_one_process_drafts_and_trains(home, tmp_path, how):
    loss, is_one = trained(home, *how, "--task=text", "--data", write_story(tmp_path / "a.txt"), *TINY)
    assert is_one
    assert home.call("evaluate", "--json").json["loss"] == pytest.approx(loss, rel=0.01)
    assert not list(home.home.glob("founding-*"))


def test_shared_data_gets_a_trainer_of_its_own(home, tmp_path):
    data = "--data", write_story(tmp_path / "a.txt"), "--share-data", "--yes"
    assert not trained(home, "--task=text", *data, *TINY)[1]


@BOTH
def test_a_refusal_is_shown_and_leaves_nothing(home, tmp_path, how):
    with started(
        home, *how, "--task=table", "--data", write_table(tmp_path / "a.csv"), "--set=target=nothing"
    ) as one:
        said = said_by(one, home)
    assert one.returncode == 2, said
    assert "`nothing`" in said
    assert not [*home.home.glob("founding-*"), *home.home.glob("start.log"), *home.processes]


@BOTH
@pytest.mark.skipif(sys.platform == "win32", reason="needs signals")
def test_an_interrupted_command_ends_the_drafting(home, tmp_path, how):
    with started(home, *how, "--task=text", "--data", write_story(tmp_path / "a.txt"), *TINY) as command:
        (drafter := drafter_of(command)).suspend()  # so that it cannot finish
        command.send_signal(signal.SIGINT)
        said = said_by(command, home)
    assert (command.returncode, said.strip().splitlines()[-1]) == (130, "interrupted")
    assert has_ended(drafter)
    assert not list(home.home.glob("founding-*"))


def test_a_drafter_that_is_killed_before_it_has_started_does_not_draft(home):
    with Spare() as spare:
        spare.kill()
        outcome = spare.run(["--home", str(home.home), "swarm", "create", "--task=digits"])
    assert (outcome.code != 0, outcome.said) == (True, "")
