"""Any file of a used home or cache may be emptied, cut or deleted. It is then repaired, or named."""

import re

import pytest

from lab.own_files import write_pictures, write_table
from p2ptrain.data.personal import rules
from p2ptrain.home import consent, damage
from p2ptrain.trainer.data import loader
from tests.cli.computers import (
    EXTENTS,
    SEED,
    TEXT,
    examples,
    some,
    succeeds,
    trains_to_the_end,
    write_letters,
)
from tests.power_cuts import restore, tree_of
from tests.systems import only_linux_has

pytestmark = [
    only_linux_has("a variable that moves the cache"),
    pytest.mark.usefixtures("forked_trainers"),
    pytest.mark.filterwarnings("ignore"),
]

HARMS = {
    "emptied": lambda _: b"",
    "cut": lambda content: content[: len(content) // 2],
    "deleted": lambda _: None,
}

SWARMS = {
    "text": lambda place: ("--plan", *TEXT, "--data", write_letters(place / "a.txt")),
    "older text": lambda place: (*TEXT, "--data", write_letters(place / "a.txt")),
    "table": lambda place: (
        "--task=table",
        "--set=target=churned",
        "--steps=6",
        "--data",
        write_table(place / "a.csv"),
    ),
    "pictures": lambda place: (
        "--task=pictures",
        "--set=size=16",
        "--steps=6",
        "--data",
        write_pictures(place / "a"),
    ),
}


def what_the_user_has(home):
    """Return that, and all that was said meanwhile. A command that fails must name the cause."""
    loader.load_cached.cache_clear()  # the commands here share one process
    has, said = {}, ""
    for command in (["evaluate", "--json"], ["invite", "list"], ["identity", "show"], ["config", "list"]):
        outcome = home.call(*command)
        said += outcome.err
        has[command[0]] = outcome.code or re.sub(r'"seconds": [\d.e-]+|in \d+ \w+', "", outcome.out)
    try:
        home.start()
        status = home.until(
            lambda now: now.node.test_loss is not None or now.node.state == "recovering", "no end"
        )
        said += f"{status.warnings} {status.node.reason}"
        # A trainer chooses its kernels by timing them, and they differ in the last bit.
        loss = status.node.test_loss and round(status.node.test_loss, 5)
        has["run"] = status.node.step, loss, status.caveats
        succeeds(home, "stop")
        has["files"] = examples(home.folder), rules.read(home.folder.files), consent.is_given(home.folder)
    except Exception as error:  # noqa: BLE001 - whatever it is, it must name the file
        said += str(error)
    finally:
        home.end()
    return has, said


@pytest.mark.parametrize("extent", EXTENTS)
@pytest.mark.parametrize("kind", SWARMS)
def test_a_damaged_file_is_repaired_or_named(pc, tmp_path, kind, extent):
    root = tmp_path / "disk"
    succeeds(pc, "swarm", "create", *SWARMS[kind](tmp_path))
    pc.invite()
    trains_to_the_end(pc)
    sound, said = what_the_user_has(pc)
    assert not re.search("damaged|missing", said), "sound files are never named"
    used = tree_of(root)
    files = [name for name, content in used.items() if content]
    # Only its owner knows what a settings file should hold, so one that was cut is like one that was edited.
    trials = [
        (name, harm)
        for name in sorted(files)
        for harm in HARMS
        if (name, harm) != ("home/config.toml", "cut")
    ]
    silent = []
    for name, harm in some(trials, extent, 3):
        harmed = HARMS[harm](used[name])
        restore(
            root,
            {one: content for one, content in used.items() if one != name}
            | ({} if harmed is None else {name: harmed}),
        )
        has, said = what_the_user_has(pc)
        if has != sound and name.rpartition("/")[2][:12] not in said:
            silent.append(
                (name, harm, {key: has.get(key) for key in sound if has.get(key) != sound[key]}, said)
            )
    assert silent == [], f"TEST_SEED={SEED}\n{sound}\n" + "\n".join(map(str, silent))


def test_deleted_rules_come_back_and_status_names_a_damaged_file(pc, tmp_path):
    succeeds(pc, "swarm", "create", *SWARMS["text"](tmp_path))
    trains_to_the_end(pc)
    (pc.folder.files / rules.FILE).unlink()
    (pc.folder.path / "result").write_bytes(b"")
    assert "result is damaged" in succeeds(pc, "export", "-o", tmp_path / "model.safetensors").err
    pc.start()
    assert rules.read(pc.folder.files).details
    assert "result is damaged" in str(pc.now().warnings)
    pc.until(lambda status: status.node.test_loss is not None, "it does not end")
    succeeds(pc, "stop")
    assert damage.find(pc.folder) == []


def test_a_run_whose_best_weights_were_cut_says_so_and_ends_again(pc, tmp_path):
    succeeds(pc, "swarm", "create", *SWARMS["text"](tmp_path))
    trains_to_the_end(pc)
    for file in pc.folder.blobs.glob("?" * 64):
        file.write_bytes(file.read_bytes()[:100])
    assert "the weights of the result" in str(trains_to_the_end(pc).warnings)
    assert damage.find(pc.folder) == []
