"""A table or pictures from 0.2.0 keep their held-out examples and their encodings."""

import shutil
from random import Random

import numpy as np
import pytest

from lab.own_files import own_cache, write_pictures, write_table  # noqa: F401
from p2ptrain.data.sources import splits
from p2ptrain.data.sources.encoding import MIXED
from p2ptrain.migrations import data
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures import index
from p2ptrain.tasks.pictures import task as pictures
from p2ptrain.tasks.table import task as table
from p2ptrain.tasks.table.examples import own_rows
from tests.migrations.older_runs import older_run
from tests.power_cuts import Disk, restore
from tests.released import facts
from tests.released.archives import unpack


def with_copies(tmp_path, seed):
    """Return a table, and the number of each row's original."""
    rng = Random(seed)
    originals = [*range(150), *rng.choices(range(150), k=40)]
    rng.shuffle(originals)
    rows = [[str(Random(one).random()), str(Random(-one - 1).random()), "ab"[one % 2]] for one in originals]
    return write_table(tmp_path / "rows.csv", [["x", "z", "y"], *rows]), np.array(originals)


def splits_now(run):
    return own_rows(table.task.configure(run.settings))[:, -1].numpy()


@pytest.mark.parametrize("kind", ["own", "same"])
@pytest.mark.parametrize("seed", range(3))
def test_rows_keep_their_split_and_copies_take_the_lowest(tmp_path, seed, kind):
    file, originals = with_copies(tmp_path, seed)
    run = older_run(tmp_path, table, file, target="y", data=kind)
    before = splits.spread(len(originals))
    wanted = [before[originals == one].min() for one in originals]
    assert data.migrate(run)
    assert splits_now(run).tolist() == wanted
    for ledger in run.files.parent.glob("*/*-rows"):
        ledger.unlink()
    assert splits_now(run).tolist() != wanted, "without the migration, others are held out"


@pytest.mark.parametrize("kind", ["own", "same"])
def test_it_ends_the_same_after_a_power_cut_at_any_write(tmp_path, kind):
    run = older_run(tmp_path, table, with_copies(tmp_path, 0)[0], target="y", data=kind)
    with (disk := Disk(run.files.parent)).recording():
        data.migrate(run)
    wanted = splits_now(run).tolist()
    assert len(disk.cuts) > 3
    for cut in disk.cuts:
        restore(run.files.parent, cut.tree)
        if run.is_due:
            data.migrate(run)
        assert splits_now(run).tolist() == wanted, cut.moment
        assert not table.data(table.task.configure(run.settings), "test").caveats, cut.moment


@pytest.mark.parametrize(("subtotals", "has_caveat"), [(0, False), (2, True)])
def test_a_score_has_a_caveat_if_rows_may_have_moved(tmp_path, subtotals, has_caveat):
    rows = [[f"shop {at % 4}", str(Random(at).random()), "ab"[at % 2]] for at in range(90)]
    for at in range(subtotals):
        rows.insert(30 * at + 20, ["Subtotal", "9", ""])
    file = write_table(tmp_path / "rows.csv", [["shop", "x", "y"], *rows, ["Total", "45", ""]])
    data.migrate(run := older_run(tmp_path, table, file, target="y"))
    assert bool(table.data(table.task.configure(run.settings), "test").caveats) == has_caveat


def test_a_table_keeps_the_encoding_that_named_its_columns(tmp_path):
    rows = [[str(Random(at).random()), ("Москва", "Казань")[at % 2], "ab"[at % 2]] for at in range(60)]
    file = write_table(tmp_path / "rows.csv", [["Цена", "Город", "y"], *rows], ",", "cp1251")
    run = older_run(tmp_path, table, file, target="y", encoding="cp1252")
    del run.settings["encoding"]
    cfg = table.task.configure(run.settings)
    with pytest.raises(ConfigError, match="columns differ"):
        table.compare(cfg)
    data.migrate(run)
    table.compare(cfg)
    assert cfg.dialect.encoding_of(tmp_path / "to predict.csv") == MIXED


def test_pictures_with_copies_fit_the_digest_that_was_signed(tmp_path):
    root = write_pictures(tmp_path / "photos", ["red", "blue"], 20)
    for at in range(10):
        shutil.copy(root / "red" / "0.png", root / "red" / f"{at} copy.png")
    run = older_run(tmp_path, pictures, root, size=16, data="same", groups="none")
    listed = index.find(root)
    names = [name for _, name, _ in listed]
    before = splits.assign(np.arange(len(names)), [0] * len(names), classes=np.array(names) == "red")[0]
    signed = [(file, name, splits.SPLITS[one]) for (file, name, _), one in zip(listed, before, strict=True)]
    run.settings["digest"] = index.digest(signed)
    cfg = pictures.task.configure(run.settings)
    with pytest.raises(ConfigError, match="differs from the founder's"):
        pictures.task.compare(cfg)
    data.migrate(run)
    pictures.task.compare(cfg)
    moved = set(index.find_pictures(cfg)) - set(signed)
    assert moved
    assert all(
        split == "train" and file.read_bytes() == (root / "red/0.png").read_bytes()
        for file, _, split in moved
    )
    (root / "blue" / "1.png").unlink()
    with pytest.raises(ConfigError, match="differs from the founder's"):
        pictures.task.compare(cfg)


def test_a_newcomer_to_the_same_table_holds_out_what_the_founder_does(homes, tmp_path):
    founder, newcomer = homes("founder"), homes("newcomer")
    unpack("ce2e060-table-same", tmp_path)
    founder.start()
    path = founder.folder.own_data().path
    assert newcomer.call("join", founder.invite(), "--data", path, "--yes", "--no-start").code == 0
    newcomer.start()
    newcomer.until(lambda status: status.node.step > 0, "it does not train")
    for one in (founder, newcomer):
        assert one.call("stop").code == 0
    ours, theirs = (facts.examples(one.home, "table") for one in (founder, newcomer))
    assert (theirs["validation"], theirs["test"]) == (ours["validation"], ours["test"])
    assert (newcomer.folder.files / "splits-rows").exists()
