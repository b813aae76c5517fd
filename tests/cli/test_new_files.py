"""`start` after a member has added to its files."""

from random import Random

import pytest

from lab.own_files import own_cache, write_table  # noqa: F401
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from tests.sim.stories import HEADER, points, rows_of

pytestmark = pytest.mark.usefixtures("forked_trainers")


def splits(home, file):
    swarm_files.use(home.folder.files)
    folders.set_user_data(str(file))
    cfg = table_task.task.configure(home.folder.manifest().task_config)
    return {split: rows_of(table_task.data(cfg, split).tensors) for split in ("train", "validation", "test")}


def ledgers(home):
    return sorted(home.folder.files.glob(f"{swarm_files.LEDGER_PREFIX}*"))


@pytest.mark.parametrize("is_old", [False, True], ids=["with a ledger", "from before the ledger"])
def test_rows_that_are_added_after_the_end_are_trained_on_and_move_no_others(home, tmp_path, is_old):
    rows = points(Random(0), range(3), 300)
    file = write_table(tmp_path / "a.csv", [HEADER, *rows[:200]])
    home.found("--data", file, "--steps", "20", "--set", "target=kind", task="table")
    home.start()
    home.until(lambda _: home.finished, "it does not finish")
    assert home.terminate() == 0
    before = splits(home, file)
    if is_old:
        for one in ledgers(home):
            one.unlink()

    write_table(file, [HEADER, *rows])
    home.start()
    assert (
        home.until(lambda status: home.finished and status.node.step > 20, "it ends at once").node.step == 40
    )
    assert home.terminate() == 0
    after = splits(home, file)
    assert all(before[split] < after[split] for split in before)


def test_a_backup_has_the_ledger(homes, tmp_path):
    home, other = homes("home"), homes("other")
    file = write_table(tmp_path / "a.csv", [HEADER, *points(Random(0), range(3), 100)])
    home.found("--data", file, "--set", "target=kind", task="table")
    splits(home, file)
    assert home.call("identity", "backup", tmp_path / "backup").code == 0
    assert other.call("identity", "restore", tmp_path / "backup").code == 0
    assert [one.read_bytes() for one in ledgers(other)] == [one.read_bytes() for one in ledgers(home)] != []
