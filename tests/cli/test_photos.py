"""A picture model is put to use: several files, sorting, missing classes and wrong labels."""

import csv
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lab.own_files import own_cache, write_pictures, write_resnet
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures.answering import Answer
from p2ptrain.tasks.pictures.sorting import Sorter, folder_names
from tests.cli.friends import said, solved_from

pytestmark = pytest.mark.usefixtures(own_cache.__name__)


def contents(folder):
    return {one.relative_to(folder).as_posix(): one.read_bytes() for one in Path(folder).rglob("*.*")}


@pytest.mark.usefixtures("forked_trainers")
def test_a_classifier_is_put_to_use(homes, tmp_path, monkeypatch):
    home = homes("founder")
    monkeypatch.chdir(tmp_path)
    write_pictures(Path("photos"), ["red", "blue"], 30)
    Path("photos/blue/7.png").rename("photos/red/lost.png")
    settings = f"model={write_resnet(tmp_path / 'resnet')}", "size=32", "freeze=true", "classes=owls"
    home.found("--data=photos", *(f"--set={one}" for one in settings), task="pictures")
    home.start()
    solved_from(home, 1)
    assert "cannot answer owls" in said(home, "status")

    theirs = write_pictures(Path("theirs"), ["green", "red"], 8)
    (theirs / "green").rename(theirs / "Owl")
    refusal = homes("friend").call("join", home.invite(), "--yes", "--data=theirs").err
    assert refusal.index("did you mean `owls`") < refusal.index("swarm add")
    said(home, "stop")

    (doubt,) = home.call("evaluate", "--json").json["doubtful_labels"]
    assert (doubt["file"], doubt["label"], doubt["looks_like"]) == ("red/lost.png", "red", "blue")
    assert "red/lost.png looks like blue" in said(home, "evaluate")

    write_pictures(Path("new"), ["red", "blue"], 2)
    stripes = np.indices((36, 36))[0] % 4 < 2
    Image.fromarray(np.uint8(stripes[..., None] * [0, 255, 0])).save("new/odd one.png")
    Path("new/broken.jpg").write_bytes(b"\xff\xd8")
    assert home.call("try", "new/red/0.png").out.startswith("red: ")
    odd = home.call("try", "new/odd", "one.png")
    assert (odd.out.startswith("none of these"), "owls" in odd.out, "owls" in odd.err) == (True, False, True)
    rows = list(csv.reader(home.call("try", "new/red/0.png", "new/blue").out.splitlines()))
    assert [row[:2] for row in rows[1:]] == [
        ["new/red/0.png", "red"],
        *([f"new/blue/{at}.png", "blue"] for at in (0, 1)),
    ]
    assert "gone.png is missing" in home.call("try", "new/red/0.png", "gone.png").err
    assert home.call("try", "new", "-o", "new/red/0.png").code == 2

    before = contents("new")
    assert "broken.jpg" in said(home, "try", "new", "--sort=new/sorted")
    assert "5 were there already" in said(home, "try", "new", "--sort=new/sorted", "-o", "rows.csv")
    assert "none of these" in Path("rows.csv").read_text("utf-8")
    copies = {f"sorted/{name}": one for name, one in before.items() if "/" in name}
    assert contents("new") == before | copies | {"sorted/unsure/odd one.png": before["odd one.png"]}
    assert "training folder" in home.call("try", "new", "--sort=photos/more").err


def test_sorting_overwrites_nothing_and_puts_unsure_pictures_apart(tmp_path):
    out = tmp_path / "out"
    (out / "cat").mkdir(parents=True)
    (out / "cat" / "a.jpg").write_bytes(b"precious")
    sorter = Sorter(out, ["cat", "unsure"])
    for at, (label, share) in enumerate([("cat", 0.9), ("cat", 0.7), ("cat", 0.69), ("unsure", 0.9)]):
        (tmp_path / "a.jpg").write_bytes(b"%d" % at)
        sorter.put(tmp_path / "a.jpg", Answer("a.jpg", label, share, ""))
    wanted = "cat/a.jpg", "cat/a (2).jpg", "cat/a (3).jpg", "unsure (2)/a.jpg", "unsure/a.jpg"
    assert contents(out) == dict(zip(wanted, [b"precious", b"0", b"1", b"2", b"3"], strict=True))


def test_a_full_disk_leaves_no_half_picture(tmp_path, monkeypatch):
    def fill(_, new):
        new.write(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(shutil, "copyfileobj", fill)
    (tmp_path / "a.jpg").write_bytes(b"whole")
    with pytest.raises(ConfigError, match="No space"):
        Sorter(tmp_path / "out", ["cat"]).put(tmp_path / "a.jpg", Answer("a.jpg", "cat", 1.0, ""))
    assert contents(tmp_path) == {"a.jpg": b"whole"}


def test_any_class_gets_a_folder_of_its_own_inside_the_target():
    classes = [
        "..",
        "../up",
        "/etc",
        "C:\\x",
        "a/b",
        "A_B",
        "nul",
        "COM1.x",
        "end.",
        "\x1b[2J",
        "猫" * 255,
        "Äste",
    ]
    assert folder_names(classes) == [
        *("__", "_._up", "_etc", "C__x", "a_b", "A_B (2)", "_nul", "_COM1.x", "end_", "·[2J"),
        *("猫" * 60, "Äste"),
    ]
