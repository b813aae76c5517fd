"""A command that is refused or declined has changed nothing, and `start` with other files switches swarms."""

import pytest

from lab.own_files import write_table
from p2ptrain.home.swarms import Swarms
from tests.cli.computers import TEXT, succeeds, trains_to_the_end, write_letters
from tests.power_cuts import tree_of

pytestmark = [pytest.mark.usefixtures("forked_trainers", "drafts_here"), pytest.mark.filterwarnings("ignore")]


def changes_nothing(home, *command, stdin=""):
    def lasting():
        return {name: one for name, one in tree_of(home.home).items() if not name.endswith("lock")}

    before = lasting()
    outcome = home.call(*command, stdin=stdin)
    assert outcome.code != 0, command
    assert lasting() == before, command
    return outcome.err


def test_a_start_that_is_refused_or_declined(pc, tmp_path):
    first, second = write_letters(tmp_path / "a.txt"), write_letters(tmp_path / "b.txt", 1)
    succeeds(pc, "swarm", "create", *TEXT, "--data", first)
    for swarm in (TEXT, ("text", "--steps=9")):  # a new one, and other files and steps for this one
        start = "start", "-d", *swarm, "--data", second
        assert "nothing was done" in changes_nothing(pc, *start, "--server=127.0.0.1", stdin="n\n")
        assert "not a server's address" in changes_nothing(pc, *start, "--server=a b", "--yes")
        assert "abacus" in changes_nothing(pc, *start, "--device=abacus")
    assert "without a plan in tokens" in changes_nothing(pc, "start", "text", "--data", second, "--tokens=1k")


def test_a_stage_that_is_declined(pc, tmp_path):
    succeeds(pc, "swarm", "create", "--plan", *TEXT, "--data", write_letters(tmp_path / "a.txt"))
    trains_to_the_end(pc)
    changes_nothing(pc, "swarm", "next", "--data", write_letters(tmp_path / "b.txt", 1), stdin="n\n")
    succeeds(
        pc,
        "swarm",
        "create",
        "--task=table",
        "--set=target=churned",
        "--data",
        write_table(tmp_path / "a.csv"),
    )
    changes_nothing(pc, "swarm", "add", "--class=maybe", stdin="n\n")


def test_a_join_that_is_declined(pc, homes, tmp_path):
    founder = homes("founder")
    succeeds(founder, "swarm", "create", *TEXT, "--data", write_letters(tmp_path / "a.txt"))
    founder.start_paused()
    succeeds(pc, "swarm", "create", "--task=digits")
    changes_nothing(pc, "join", founder.invite(), "--data", write_letters(tmp_path / "b.txt", 1), stdin="n\n")


def test_other_files_switch_swarms_and_an_error_names_its_swarm(pc, tmp_path):
    first, second = write_letters(tmp_path / "a.txt"), write_letters(tmp_path / "b.txt", 1)
    succeeds(pc, "swarm", "create", *TEXT, "--data", first)
    pc.start_paused()
    with pc._marked():
        said = succeeds(pc, "start", "-d", "--paused", *TEXT, "--data", second).err
    assert "stopping the run in `text`" in said
    assert pc.now().swarm.name == "my-text"
    assert "in the swarm `my-text (" in pc.call("export", "-o", tmp_path / "model.safetensors").err


def test_a_service_is_not_stopped_and_no_swarm_is_left_behind(pc, tmp_path):
    succeeds(pc, "swarm", "create", "--task=digits")
    pc.start("start", "--paused", "--started-by=systemd")
    outcome = pc.call("start", "-d", *TEXT, "--data", write_letters(tmp_path / "a.txt"))
    assert (outcome.code, "one at a time" in outcome.err) == (1, True)
    assert [one.manifest().name for one in Swarms(pc.home / "swarms").all()] == [pc.now().swarm.name]
