"""An old archive leaves names that are not UTF-8. They are refused where they would be stored or sent."""

import os
import sys
from random import Random

import pytest
from PIL import Image

from lab.own_files import own_cache, story  # noqa: F401
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.operations.data.files import resolve_data_path
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks.pictures.index import find

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems have only Unicode names")

NAMES = [("cp1251", "кошки птицы"), ("cp932", "猫 鳥"), ("cp437", "Bär Bör")]


def spelt(names, encoding):
    return [os.fsdecode(one.encode(encoding)) for one in names.split()]


def write_pictures(root, classes, name="a"):
    for one in classes:
        (root / one).mkdir(parents=True)
        for at in range(6):
            pixels = Random(os.fsencode(f"{one}{at}")).randbytes(48)
            Image.frombytes("RGB", (4, 4), pixels).save(root / one / f"{name}{at}.png")
    return root


@pytest.mark.parametrize(("encoding", "names"), NAMES)
def test_classes_are_not_merged_but_must_be_renamed(tmp_path, encoding, names):
    with pytest.raises(ConfigError, match=r"(?s)not UTF-8.*rename"):
        find(write_pictures(tmp_path / "old", spelt(names, encoding)))
    renamed = write_pictures(tmp_path / "new", names.split(), spelt(names, encoding)[0])
    assert {name for _, name, _ in find(renamed)} == set(names.split())


@pytest.mark.parametrize(("encoding", "names"), NAMES)
def test_the_path_of_the_data_must_be_renamed_but_not_the_files_in_it(tmp_path, monkeypatch, encoding, names):
    (old := tmp_path / spelt(names, encoding)[0]).mkdir()
    for at, name in enumerate(spelt(names, encoding)):
        (old / f"{name}.txt").write_text(f"{at} {story()}", "utf-8")
    monkeypatch.chdir(old)
    for given in (str(old), "."):
        with pytest.raises(ConfigError, match=r"(?s)not UTF-8.*rename"):
            resolve_data_path(given)
    new = old.rename(tmp_path / names.split()[0])
    assert resolve_data_path(str(new)) == str(new)
    assert collect(new, Reader()).contents.files == 2
