"""The layouts in which people keep pictures, and pictures that go away."""

import shutil
from random import Random

import pytest
from PIL import Image

from lab.daemon.helpers import p2ptrain
from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.loaders import images
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures import index, reading
from p2ptrain.tasks.pictures.index import find
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import activity


def write(root, layout):
    for folder in layout.split():
        (root / folder).mkdir(parents=True)
        for at in range(6):
            Image.frombytes("RGB", (4, 4), Random(f"{folder}{at}").randbytes(48)).save(
                root / folder / f"{at}.png"
            )
    return root


@pytest.mark.parametrize(
    ("layout", "classes", "tested"),
    [
        ("Training/a Training/b Testing/a", "a b", 6),
        ("train/a train/b test/a samples", "a b", 6),
        ("seg_train/seg_train/a seg_train/seg_train/b seg_test/seg_test/a seg_pred/seg_pred", "a b", 6),
        ("a/train a/test b/train", "a b", 6),
        ("train/a train/b test/unknown", "a b", 2),
        ("train car bus", "bus car train", 3),
        ("train/train train/car test/train", "car train", 6),
    ],
)
def test_splits_are_told_from_classes(tmp_path, layout, classes, tested):
    _, names, splits = zip(*find(write(tmp_path, layout)), strict=True)
    assert (sorted(set(names)), splits.count("test")) == (classes.split(), tested)


@pytest.mark.parametrize(
    ("layout", "hint"), [("train/a train/b car", "splits=false"), ("train test", "per class")]
)
def test_an_unclear_layout_is_refused(tmp_path, layout, hint):
    with pytest.raises(ConfigError, match=hint):
        find(write(tmp_path, layout))


def test_copies_share_a_split_and_every_file_is_accounted_for(tmp_path, capsys):
    for file in list(write(tmp_path, "a b").glob("*/*")):
        shutil.copy(file, file.with_stem(f"{file.stem} copy"))
    (tmp_path / "a" / "notes.txt").touch()
    assert len({(file.read_bytes(), split) for file, _, split in find(tmp_path)}) == 12
    assert (
        "read 25 files: 12 for training, 8 for validation, 4 for testing\n  left out 1 file (a/notes.txt)"
        in capsys.readouterr().err
    )


def test_pictures_that_were_away_are_warned_of_and_then_used_again(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "AWAY_S", 0)
    monkeypatch.setattr(activity, "warnings", {})
    root = write(tmp_path, "a b")
    data = ImageFolder([(root / "a" / "0.png", 0), (root / "b" / "0.png", 1)], 4)
    (root / "a").rename(root / "away")
    assert (data[0][1], "left out 1 of 2 pictures" in str(activity.warnings)) == (1, True)
    (root / "away").rename(root / "a")
    assert (data[0][1], any(activity.warnings.values())) == (0, False)


def test_try_predicts_a_folder(tmp_path):
    root = write(tmp_path / "set", "a b")
    (root / "=x.jpg").touch()
    lines = p2ptrain("try", "--task=pictures", "--data", root, "--set=size=16", root).out.splitlines()
    assert (len(lines), lines[1][:10], lines[2][:8]) == (14, "'=x.jpg,,,", "a/0.png,")


def test_a_later_process_opens_only_the_pictures_that_have_changed(tmp_path, monkeypatch):
    root, opened, time_of = write(tmp_path / "pictures", "a b"), [], images.time_of
    monkeypatch.setattr(images, "time_of", lambda stream: opened.append(stream.name) or time_of(stream))

    def found_anew():
        index._build_index.cache_clear()
        opened.clear()
        return find(root)

    first = found_anew()
    assert len(opened) == 12
    assert (found_anew(), opened) == (first, [])
    (broken := root / "a" / "3.png").write_bytes(b"no picture")
    assert broken not in [file for file, *_ in found_anew()]
    assert opened == [str(broken)]
