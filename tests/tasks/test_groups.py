"""What belongs together is held out together, and nothing else is."""

import shutil
from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from random import Random

import pytest
import torch
from PIL import Image

from lab.own_files import own_cache, write_table  # noqa: F401
from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.protocol.caveats import kinds_of, sentences_of
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.scorecard import TOO_GOOD
from p2ptrain.tasks.pictures import bursts, index
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.config import SCORED_MAX
from p2ptrain.tasks.table import task as table_task
from p2ptrain.tasks.table.config import schema_of
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.data.loader import BatchLoader
from p2ptrain.trainer.weights.evaluate import mean_and_error
from tests.tasks.changing_files import scene


def found(tmp_path, module, path, **settings):
    swarm_files.use(tmp_path / "files")
    folders.set_user_data(str(path))
    return module.task.configure(module.task.completed(settings))


# -- tables --------------------------------------------------------------------------------------------


def visits(patients, spelt=str, each=6):
    """A patient's `score` is its number, by which its rows are recognised."""
    return [
        [spelt(one), f"{Random(f'{one} {visit}').random():.9f}", f"{one + visit / 100:.2f}"]
        for one in patients
        for visit in range(each)
    ]


def table_of(tmp_path, heading, rows, **settings):
    tmp_path.mkdir(exist_ok=True)
    file = write_table(tmp_path / "a.csv", [[*heading.split(","), "pulse", "score"], *rows])
    return found(tmp_path, table_task, file, target="score", **settings)


def patients_in(cfg):
    target = schema_of(cfg).target
    scores = (table_task.data(cfg, split).tensors[1] * target.std + target.mean for split in SPLITS)
    return [set(one.round().long().tolist()) for one in scores]


def are_apart(splits):
    return all(splits) and sum(map(len, splits)) == len(set.union(*splits))


@pytest.mark.parametrize(
    ("heading", "spelt", "count"),
    [
        ("patient_id", str, 40),
        ("subject#", str, 12),
        ("Customer", "Firm {}".format, 40),
        ("MachineNo", "M-{}".format, 8),
        ("Kunden-Nr.", str, 40),
        ("e-mail", "p{}@example.org".format, 40),
        ("id", str, 40),
        ("order_id", str, 120),
    ],
)
def test_the_rows_of_one_identifier_share_a_split(tmp_path, capsys, heading, spelt, count):
    rows = visits(range(count), spelt)
    Random(0).shuffle(rows)
    cfg = table_of(tmp_path, heading, rows)
    assert f"{count} values of `{heading}`" in capsys.readouterr().err
    assert are_apart(patients_in(cfg))
    assert cfg.columns == "pulse"
    assert not table_task.task.commands.additions(cfg)


@pytest.mark.parametrize(
    ("heading", "spelt", "count"),
    [
        ("store_id", str, 120),
        ("customer", ["new", "old", "big"].__getitem__, 3),
        ("subject", lambda one: ["art", "maths", "music", "law", "latin", "sport", "chess"][one], 7),
        ("customers", str, 40),
        ("age", str, 40),
        ("status_id", str, 8),
        ("patient", lambda one: f"{one}.5", 40),
    ],
)
def test_kinds_and_amounts_are_no_groups(tmp_path, capsys, heading, spelt, count):
    cfg = table_of(tmp_path, heading, visits(range(count), spelt, each=12))
    assert "values of" not in capsys.readouterr().err
    assert not table_task.data(cfg, "test").caveats


def test_an_identifier_under_any_heading_is_known_by_what_it_fixes(tmp_path):
    rows = [[one, str(int(one) % 7), str(150 + int(one) % 11), *rest] for one, *rest in visits(range(30))]
    assert are_apart(patients_in(table_of(tmp_path, "potilas,ikä,pituus", rows)))
    Random(0).shuffle(rows)  # now it may as well be an age
    assert not are_apart(patients_in(table_of(tmp_path / "other", "luku,ikä,pituus", rows)))


def test_spelling_joins_and_empty_cells_do_not(tmp_path, capsys):
    rows = visits(range(20), "p{}".format)
    for row in rows[::2]:
        row[0] = f" {row[0].upper()}"
    table_of(tmp_path, "patient_id", [*rows, ["", "0.5", "50"], ["n/a", "0.6", "51"]])
    assert "22 values" in capsys.readouterr().err


def test_the_user_names_the_groups_or_switches_them_off(tmp_path):
    assert are_apart(patients_in(table_of(tmp_path, "shop", visits(range(4), each=9), groups="Shop")))
    cfg = table_of(tmp_path / "off", "patient_id", visits(range(40)), groups="none")
    assert not are_apart(patients_in(cfg))
    assert not table_task.data(cfg, "test").caveats
    with pytest.raises(ConfigError, match="no column ward"):
        table_of(tmp_path / "typo", "shop", visits(range(9)), groups="ward")


@pytest.mark.parametrize(("count", "said"), [(3, "3 are too few"), (30, "is rough"), (200, "")])
def test_few_groups_get_a_caveat(tmp_path, count, said):
    caveats = table_task.data(table_of(tmp_path, "machine_id", visits(range(count), each=9)), "test").caveats
    assert [said in one for one in caveats] == [True] * bool(said)


def test_later_visits_go_with_their_patient(tmp_path):
    cfg = table_of(tmp_path, "patient_id", visits(range(40)))
    before = patients_in(cfg)
    write_table(tmp_path / "a.csv", [["patient_id", "pulse", "score"], *visits(range(79, -1, -1), each=9)])
    after = patients_in(cfg)
    assert are_apart(after)
    assert all(one < other for one, other in zip(before, after, strict=True))


def test_an_existing_swarm_keeps_its_splits_and_is_told(tmp_path):
    cfg = table_of(tmp_path, "patient_id", visits(range(40)))
    with Ledger.of_swarm("rows").changing() as entries:
        entries.holds_groups = False
    singly = patients_in(table_of(tmp_path / "singly", "patient_id", visits(range(40)), groups="none"))
    swarm_files.use(tmp_path / "files")
    assert patients_in(cfg) == singly
    (caveat,) = table_task.data(cfg, "test").caveats
    assert caveat.startswith(TOO_GOOD)
    assert "`patient_id`" in caveat


def test_members_with_the_same_table_agree_on_groups_through_the_manifest(tmp_path):
    assert table_of(tmp_path, "patient_id", visits(range(40)), data="same").groups == "auto"
    assert not table_of(tmp_path / "own", "patient_id", visits(range(40))).groups


def test_the_users_own_test_file_stays_and_is_judged(tmp_path):
    (tmp_path / "rows").mkdir()
    for name, rows in (("train", visits(range(40))[::2]), ("test", visits(range(40))[1::2])):
        write_table(tmp_path / "rows" / f"{name}.csv", [["patient_id", "pulse", "score"], *rows])
    tested = table_task.data(found(tmp_path, table_task, tmp_path / "rows", target="score"), "test")
    assert len(tested) == 120
    assert "that you gave" in tested.caveats[0]


def day(number):
    return f"{datetime(2025, 1, 1) + timedelta(number):%Y-%m-%d}"


@pytest.mark.parametrize("order", [list, reversed, lambda rows: Random(0).sample(rows, len(rows))])
@pytest.mark.parametrize(
    ("heading", "spelt", "settings"),
    [
        ("sold on", day, {}),
        ("sold on", day, {"ignore": "sold on"}),
        ("timestamp", lambda one: str(86400 * one), {}),
    ],
)
def test_the_newest_rows_are_tested(tmp_path, order, heading, spelt, settings):
    cfg = table_of(tmp_path, heading, list(order(visits(range(60), spelt, each=2))), **settings)
    assert patients_in(cfg)[2] == set(range(54, 60))
    assert not table_task.data(cfg, "test").caveats


@pytest.mark.parametrize(
    ("heading", "spelt", "settings"),
    [
        ("birth date", day, {"keep": "birth date"}),
        ("year", lambda one: str(1990 + one * 7 % 30), {}),
        ("month", lambda one: str(1 + one % 12), {}),
        ("sold on", day, {"time": "none"}),
    ],
)
def test_other_columns_are_no_time(tmp_path, heading, spelt, settings):
    cfg = table_of(tmp_path, heading, visits(range(60), spelt, each=2), **settings)
    assert not cfg.has_time
    assert min(patients_in(cfg)[2]) < 20


def test_the_test_data_follows_a_table_that_grows(tmp_path):
    cfg = table_of(tmp_path, "sold on", visits(range(60), day, each=2))
    assert patients_in(cfg)[2] == set(range(54, 60))
    write_table(tmp_path / "a.csv", [["sold on", "pulse", "score"], *visits(range(70), day, each=2)])
    trained, _, tested = patients_in(cfg)
    assert (tested, trained >= set(range(54, 60))) == (set(range(63, 70)), True)


def test_a_swarm_without_a_time_keeps_its_splits_and_its_caveat(tmp_path):
    cfg = replace(table_of(tmp_path, "sold on", visits(range(60), day, each=2)), time="")
    assert min(patients_in(cfg)[2]) < 20
    assert "later rows" in table_task.data(cfg, "test").caveats[0]


def test_the_error_by_groups_is_the_spread_over_other_groups():
    generator = torch.Generator().manual_seed(0)
    sizes = torch.tensor([1, 1, 2, 3, 5, 8, 20, 40] * 3).double()
    draws = [torch.randn(len(sizes), generator=generator).double() for _ in range(500)]
    means, errors = torch.tensor([mean_and_error(one, sizes, are_groups=True) for one in draws]).T
    assert float(errors.mean()) == pytest.approx(float(means.std()), rel=0.15)


# -- pictures ------------------------------------------------------------------------------------------


def album(root, name, *, shots=4, count=40, seconds=None, are_alike=True):
    """Write bursts in two classes, and return the burst of each file."""
    of_files = {}
    for burst in range(count):
        for shot in range(shots):
            picture = scene(burst if are_alike else 1000 + burst * shots + shot, 48)
            exif = Image.Exif()
            if seconds:
                taken = datetime(2024, 5, 1) + timedelta(seconds=seconds(burst, shot))
                exif.get_ifd(0x8769)[0x9003] = f"{taken:%Y:%m:%d %H:%M:%S}"
            file = root / "ab"[burst % 2] / f"{name(burst, shot)}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            picture.crop((shot, 0, 44 + shot, 44)).save(file, exif=exif)
            of_files[file] = burst
    return of_files


def bursts_in(cfg, of_files):
    return [{of_files[one] for one in pictures_task.data(cfg, split)._files} for split in SPLITS]


def in_order(burst, shot):
    return f"IMG_{4 * (burst // 2) + shot}"


def at_random(burst, shot):
    return Random(f"{burst} {shot}").randbytes(6).hex()


@pytest.mark.parametrize(
    "how",
    [
        {"name": in_order},
        {"name": at_random},
        {"name": at_random, "seconds": lambda burst, shot: 900 * burst + shot, "are_alike": False},
        {"name": at_random, "seconds": lambda burst, shot: 900 * burst + 20 * shot},
    ],
    ids=["order", "likeness", "time", "time and likeness"],
)
def test_the_shots_of_a_burst_share_a_split(tmp_path, capsys, how):
    of_files = album(tmp_path / "photos", **how)
    cfg = found(tmp_path, pictures_task, tmp_path / "photos", size=16)
    assert "bursts, each" in capsys.readouterr().err
    assert are_apart(bursts_in(cfg, of_files))
    assert not any(TOO_GOOD in one for one in pictures_task.data(cfg, "test").caveats)


@pytest.mark.parametrize(
    "seconds",
    [None, lambda *_: 0, lambda burst, shot: 10 * (4 * burst + shot)],
    ids=["none", "one", "each 10 s"],
)
def test_photos_without_bursts_have_no_groups(tmp_path, seconds):
    album(tmp_path / "photos", in_order, seconds=seconds, are_alike=False)
    tested = pictures_task.data(found(tmp_path, pictures_task, tmp_path / "photos", size=16), "test")
    assert (tested.groups, tested.caveats) == (None, ())


def test_a_large_folder_is_cut_between_bursts_and_stays_so_when_it_grows(tmp_path, monkeypatch):
    monkeypatch.setattr(bursts, "STRETCHES_MAX", 20)
    monkeypatch.setattr(bursts, "STRETCHES_MIN", 10)
    of_files = album(tmp_path / "photos", in_order, count=80)
    cfg = found(tmp_path, pictures_task, tmp_path / "photos", size=16)
    assert len(set(index.album_of(cfg).groups.values())) < 50
    before = bursts_in(cfg, of_files)
    after = bursts_in(cfg, album(tmp_path / "photos", in_order, count=120))
    assert are_apart(after)
    assert all(one <= other for one, other in zip(before, after, strict=True))
    assert not any(TOO_GOOD in one for one in pictures_task.data(cfg, "test").caveats)


@pytest.mark.parametrize("count", [10, 40])
def test_subfolders_are_held_out_whole_and_cost_no_more_pictures(tmp_path, count):
    of_files = album(tmp_path / "photos", "{}/{}".format, are_alike=False, count=count)
    trained, *held = bursts_in(found(tmp_path, pictures_task, tmp_path / "photos"), of_files)
    assert all(one and not one & trained for one in held)
    assert len(trained) >= 0.8 * count


def test_two_subfolders_of_a_class_are_both_trained_on(tmp_path):
    of_files = album(tmp_path / "photos", "{}/{}".format, are_alike=False, count=4, shots=10)
    assert len(bursts_in(found(tmp_path, pictures_task, tmp_path / "photos"), of_files)[0]) == 4


def test_subfolders_can_be_the_groups_and_bursts_can_be_ignored(tmp_path):
    of_files = album(tmp_path / "photos", "{}/{}".format, are_alike=False, count=12)
    assert are_apart(
        bursts_in(found(tmp_path, pictures_task, tmp_path / "photos", groups="folders"), of_files)
    )
    of_files = album(tmp_path / "shots", in_order)
    cfg = found(tmp_path / "off", pictures_task, tmp_path / "shots", groups=False)
    assert not are_apart(bursts_in(cfg, of_files))


# -- only what is scored is held out ---------------------------------------------------------------------


@pytest.fixture
def few_scored(monkeypatch):
    monkeypatch.setitem(SCORED_MAX, "validation", 12)
    monkeypatch.setitem(SCORED_MAX, "test", 24)


def sizes_in(cfg):
    index._build_index.cache_clear()
    return [len(pictures_task.data(cfg, split)) for split in SPLITS]


@pytest.mark.usefixtures("few_scored")
@pytest.mark.parametrize("data", ["own", "same", "shared"])
def test_every_picture_is_trained_on_or_scored(tmp_path, data):
    album(tmp_path / "photos", in_order, count=100, are_alike=False)
    cfg = found(tmp_path, pictures_task, tmp_path / "photos", size=16, data=data)
    assert sizes_in(cfg) == [364, 12, 24]
    if data == "same":  # the founder of a stored swarm has signed its splits
        assert Counter(one[2] for one in index.find_pictures(replace(cfg, holds_few=False)))["test"] > 35
    if data == "own":
        tested = set(pictures_task.data(cfg, "test")._files)
        assert Counter(one.parent.name for one in tested) == {"a": 12, "b": 12}
        album(tmp_path / "photos", in_order, count=150, are_alike=False)
        assert sum(sizes_in(cfg)) == 600
        assert tested < set(pictures_task.data(cfg, "test")._files)


@pytest.mark.usefixtures("few_scored")
def test_only_whole_bursts_are_given_up_and_ten_stay(tmp_path):
    of_files = album(tmp_path / "photos", in_order, count=200, shots=2)
    cfg = found(tmp_path, pictures_task, tmp_path / "photos", size=16)
    assert are_apart(held := bursts_in(cfg, of_files))
    assert (sum(sizes_in(cfg)), len(held[1]) >= 10, sizes_in(cfg)[2] <= 24) == (400, True, True)


# -- shared data ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [3, 30, 200])
def test_a_shared_table_has_the_founders_caveats_and_groups_but_not_their_column(tmp_path, count):
    own, shared = (
        table_task.data(
            table_of(tmp_path / one, "machine_id", visits(range(count), each=9), data=one), "test"
        )
        for one in ("own", "shared")
    )
    assert list(shared.caveats) == sentences_of(kinds_of(own.caveats))
    assert bool(shared.caveats) == (count < 200)
    if count > 3:
        assert list(shared.groups) == own.groups.unique(return_inverse=True)[1].tolist()
        stored = (tmp_path / "shared" / "files").glob("?" * 64)
        assert not [one for one in stored if b"machine" in one.read_bytes()]


def test_shared_pictures_have_the_founders_caveats_and_groups(tmp_path):
    album(tmp_path / "photos", in_order)
    cfg = found(tmp_path, pictures_task, tmp_path / "photos", size=16, data="shared")
    shutil.rmtree(tmp_path / "photos")
    tested = BatchLoader(pictures_task.data(cfg, "test"), torch.device("cpu"))
    assert (kinds_of(tested.caveats), set(tested.groups.bincount().tolist())) == (("rough",), {4})
