"""A command that a power cut has stopped at any of its writes can be run again, and gives the same result."""

import pytest
import torch
from safetensors.torch import load_file, save_file

from lab.own_files import write_table
from p2ptrain.cli.commands import start
from p2ptrain.home import damage
from p2ptrain.operations.outputs.guard import Outputs
from p2ptrain.operations.outputs.origin import Origin
from tests.cli.computers import (
    EXTENTS,
    SEED,
    TEXT,
    some,
    state_of,
    succeeds,
    trains_to_the_end,
    write_letters,
)
from tests.power_cuts import Disk, restore
from tests.systems import only_linux_has

pytestmark = [
    only_linux_has("/proc, through which the disk is watched"),
    pytest.mark.usefixtures("forked_trainers", "drafts_here"),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.parametrize("extent", EXTENTS),
]


def survives_every_cut(home, extent, *command, after_a_cut=lambda: None):
    root = home.home.parent
    disk = Disk(root)
    with disk.recording():
        succeeds(home, *command)
    whole = state_of(home)
    restore(root, disk.at_the_end)
    assert state_of(home) == whole, "the command has returned before its work was on the disk"
    assert len(disk.cuts) > 5
    for cut in some(disk.cuts, extent, 6):
        restore(root, cut.tree)
        try:
            after_a_cut()
            succeeds(home, *command)
            assert state_of(home) == whole
        except Exception as error:
            error.add_note(f"TEST_SEED={SEED}: {cut.moment}")
            raise
    return whole


def test_start(pc, tmp_path, monkeypatch, extent):
    monkeypatch.setattr(start, "start_detached", lambda *_: None)
    command = "start", "-d", *TEXT, "--data", write_letters(tmp_path / "a.txt"), "--server=127.0.0.1", "--yes"
    [swarm] = survives_every_cut(pc, extent, *command)["swarms"]
    assert (swarm["rules"].details, swarm["servers"]) == (True, ["127.0.0.1"])
    assert trains_to_the_end(pc).node.step == 6


def test_start_with_files_that_have_grown(pc, tmp_path, monkeypatch, extent):
    monkeypatch.setattr(start, "start_detached", lambda *_: None)
    file = write_letters(tmp_path / "a.txt")
    succeeds(pc, "start", "-d", *TEXT, "--data", file)
    trains_to_the_end(pc)
    file.write_text(file.read_text("utf-8") + "\nAnd they lived happily.", "utf-8")
    [swarm] = survives_every_cut(pc, extent, "start", "-d")["swarms"]
    assert swarm["manifest"].steps == 12


def test_join(pc, homes, tmp_path, extent):
    founder = homes("founder")
    succeeds(founder, "swarm", "create", "--plan", *TEXT, "--data", write_letters(tmp_path / "a.txt"))
    founder.start_paused()
    succeeds(pc, "swarm", "create", "--task=digits")
    succeeds(pc, "swarm", "leave", "digits", "--yes")  # it has an identity, to which the invite is bound
    command = "join", founder.invite(), "--data", write_letters(tmp_path / "b.txt", 1), "--yes"

    def founder_forgets_the_attempts():
        """Or it would ask for a pause between them."""
        succeeds(founder, "stop")
        founder.start_paused()

    [swarm] = survives_every_cut(pc, extent, *command, after_a_cut=founder_forgets_the_attempts)["swarms"]
    assert (swarm["rules"].details, swarm["consent"]) == (True, True)


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "over an earlier one"])
@pytest.mark.parametrize("form", ["file", "folder"])
def test_export(pc, tmp_path, extent, form, is_first):
    succeeds(pc, "swarm", "create", "--plan", *TEXT, "--data", write_letters(tmp_path / "a.txt"))
    trains_to_the_end(pc)
    out = tmp_path / "disk" / "out"
    command = (
        ("export", "-o", out / "model.safetensors")
        if form == "file"
        else ("export", "--as=transformers", "-o", out)
    )
    if not is_first:
        succeeds(pc, *command)
        save_file({"earlier": torch.ones(3)}, out / "model.safetensors")
        Outputs("export", Origin.of_swarm(pc.folder)).note(out / "model.safetensors")

    def has_weights():
        assert is_first or state_of(pc)["exports"]["model.safetensors"]

    assert survives_every_cut(pc, extent, *command, after_a_cut=has_weights)["exports"]["model.safetensors"]


def test_swarm_next(pc, tmp_path, extent):
    first, second = write_letters(tmp_path / "a.txt"), write_letters(tmp_path / "b.txt", 1)
    succeeds(pc, "swarm", "create", "--plan", *TEXT, "--data", first)
    trains_to_the_end(pc)

    def reads_the_stages_own_text():
        assert pc.folder.own_data().path == str((first, second)[pc.folder.stage() - 1])

    command = "swarm", "next", "--data", second, "--tokens=1k", "--yes"
    [swarm] = survives_every_cut(pc, extent, *command, after_a_cut=reads_the_stages_own_text)["swarms"]
    assert (swarm["stage"], swarm["data"][2]) == ((2, True), (str(first),))
    trains_to_the_end(pc)
    succeeds(pc, *command)
    assert pc.folder.stage() == 3, "once the stage has ended, the same command begins another"


def test_the_last_experiment_can_be_exported_wherever_the_next_was_cut(pc, tmp_path, extent):
    pc.found("--steps=6")
    trains_to_the_end(pc)
    succeeds(pc, "export", "-o", before := tmp_path / "before.safetensors")
    disk = Disk(root := pc.home.parent)
    with disk.recording():
        succeeds(pc, "swarm", "next", "--fresh", "--name=two", "--yes")
    half_done = [cut for cut in disk.cuts if any("/stages" in name for name in cut.tree)]
    for cut in some(half_done, extent, 6):
        restore(root, cut.tree)
        outcome = pc.call("export", "--stage=1", "-o", after := tmp_path / "after.safetensors")
        assert outcome.code == 0, f"TEST_SEED={SEED}: {cut.moment}: {outcome.err}"
        torch.testing.assert_close(load_file(after), load_file(before), rtol=0, atol=0)
        assert damage.find(pc.folder) == []


def test_swarm_add(pc, tmp_path, extent):
    table = write_table(tmp_path / "a.csv")
    succeeds(pc, "swarm", "create", "--task=table", "--set=target=churned", "--steps=6", "--data", table)
    trains_to_the_end(pc)
    [swarm] = survives_every_cut(pc, extent, "swarm", "add", "--class=maybe", "--yes")["swarms"]
    assert (swarm["stage"], swarm["manifest"].task_config["start"]) == ((2, True), True)
