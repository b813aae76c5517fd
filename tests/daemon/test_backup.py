"""What cannot be made again, in one file: written, read on another computer, refused where it would harm."""

import zipfile
from pathlib import Path

import pytest

from p2ptrain.daemon.backup import SWARM_FILES
from tests.daemon.conftest import MakeHome
from tests.daemon.helpers import Home


@pytest.fixture
def founder(homes: MakeHome) -> Home:
    """Somebody who made a swarm."""
    home = homes("founder")
    home.found(task="digits")
    return home


def test_another_computer_goes_on_as_the_same_member(founder: Home, homes: MakeHome, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    assert founder.call("identity", "backup", file).code == 0
    assert file.stat().st_mode & 0o077 == 0
    new = homes("new")
    assert new.call("identity", "restore", file).code == 0
    shown = [home.call("identity", "show", "--json").json for home in (founder, new)]
    assert shown[0]["id"] == shown[1]["id"]
    assert shown[0]["swarms"] == shown[1]["swarms"] != []
    assert new.call("invite").code == 0, "the swarm's root key came along"
    assert new.call("identity", "restore", file).code == 0


def test_a_backup_does_not_grow_with_what_was_learned(founder: Home, tmp_path: Path) -> None:
    (founder.folder.blobs / ("a" * 64)).write_bytes(bytes(100))
    (founder.folder.checkpoint / "state").write_bytes(bytes(100))
    founder.call("identity", "backup", tmp_path / "backup")
    with zipfile.ZipFile(tmp_path / "backup") as archive:
        assert {name.rpartition("/")[2] for name in archive.namelist()} <= {"identity.pem", *SWARM_FILES}


def test_a_file_that_is_there_is_kept(founder: Home, tmp_path: Path) -> None:
    (tmp_path / "letter").write_text("dear")
    said = founder.call("identity", "backup", tmp_path / "letter")
    assert (said.code, "exists already" in said.err) == (2, True)
    assert (tmp_path / "letter").read_text() == "dear"
    assert founder.call("identity", "backup", tmp_path / "letter", "--yes").code == 0


def test_nobody_loses_swarms_to_a_backup(founder: Home, homes: MakeHome, tmp_path: Path) -> None:
    founder.call("identity", "backup", tmp_path / "backup")
    other = homes("other")
    other.found(task="digits")
    before = other.call("identity", "show").out
    said = other.call("identity", "restore", tmp_path / "backup")
    assert (said.code, "already somebody else" in said.err) == (2, True)
    assert other.call("identity", "show").out == before


@pytest.mark.parametrize("name", ["../../.bashrc", "/etc/passwd", "config.toml", "swarms/x/root", None])
def test_only_a_backup_is_a_backup(name: str | None, home: Home, tmp_path: Path) -> None:
    """A file that somebody else made must not write where it likes."""
    file = tmp_path / "backup"
    if name is None:
        file.write_text("hello")
    else:
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("identity.pem", "")
            archive.writestr(name, "evil")
    said = home.call("identity", "restore", file)
    assert (said.code, "no backup of p2ptrain" in said.err) == (2, True)
    assert not home.home.joinpath("identity.pem").exists()


def test_somebody_who_is_nobody_yet_is_told(home: Home, tmp_path: Path) -> None:
    for words in (["show"], ["backup", tmp_path / "backup"]):
        said = home.call("identity", *words)
        assert (said.code, "fix: " in said.err) == (2, True)
    assert home.call("identity", "restore", tmp_path / "none").code == 2
