"""`identity`: backing up and restoring keys."""

import zipfile
from pathlib import Path

import msgspec
import pytest

from lab.daemon.helpers import Home, p2ptrain
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.operations.backup import SWARM_FILES
from p2ptrain.protocol.types import peer_text
from tests.daemon.conftest import MakeHome
from tests.helpers import peer
from tests.systems import IS_WINDOWS


@pytest.fixture
def founder(homes: MakeHome) -> Home:
    home = homes("founder")
    home.found(task="digits")
    return home


def test_a_restored_computer_is_the_same_member(founder: Home, homes: MakeHome, tmp_path: Path) -> None:
    file = tmp_path / "backup"
    assert founder.call("identity", "backup", file).code == 0
    assert IS_WINDOWS or file.stat().st_mode & 0o077 == 0
    new = homes("new")
    assert new.call("identity", "restore", file).code == 0
    shown = [home.call("identity", "show", "--json").json for home in (founder, new)]
    assert shown[0]["id"] == shown[1]["id"]
    assert shown[0]["swarms"] == shown[1]["swarms"] != []
    assert new.call("invite").code == 0, "the swarm's root key came along"
    assert new.call("identity", "restore", file).code == 0


def test_a_backup_contains_no_weights(founder: Home, tmp_path: Path) -> None:
    (founder.folder.blobs / ("a" * 64)).write_bytes(bytes(100))
    (founder.folder.checkpoint / "state").write_bytes(bytes(100))
    founder.call("identity", "backup", tmp_path / "backup")
    with zipfile.ZipFile(tmp_path / "backup") as archive:
        assert {name.rpartition("/")[2] for name in archive.namelist()} <= {"identity.pem", *SWARM_FILES}


def test_an_existing_file_is_not_overwritten_without_yes(founder: Home, tmp_path: Path) -> None:
    (tmp_path / "letter").write_text("dear")
    outcome = founder.call("identity", "backup", tmp_path / "letter")
    assert (outcome.code, "--yes" in outcome.err) == (2, True)
    assert (tmp_path / "letter").read_text() == "dear"
    assert founder.call("identity", "backup", tmp_path / "letter", "--yes").code == 0


def test_restore_never_replaces_another_identity(founder: Home, homes: MakeHome, tmp_path: Path) -> None:
    founder.call("identity", "backup", tmp_path / "backup")
    other = homes("other")
    other.found(task="digits")
    before = other.call("identity", "show").out
    outcome = other.call("identity", "restore", tmp_path / "backup")
    assert (outcome.code, "another identity" in outcome.err) == (2, True)
    assert other.call("identity", "show").out == before


@pytest.mark.parametrize("name", ["../../.bashrc", "/etc/passwd", "config.toml", "swarms/x/root", None])
def test_restore_rejects_other_files(name: str | None, home: Home, tmp_path: Path) -> None:
    """A crafted archive must not write to arbitrary paths."""
    file = tmp_path / "backup"
    if name is None:
        file.write_text("hello")
    else:
        with zipfile.ZipFile(file, "w") as archive:
            archive.writestr("identity.pem", "")
            archive.writestr(name, "evil")
    outcome = home.call("identity", "restore", file)
    assert (outcome.code, "not a p2ptrain backup" in outcome.err) == (2, True)
    assert not home.home.joinpath("identity.pem").exists()


def test_a_missing_identity_is_reported(home: Home, tmp_path: Path) -> None:
    for words in (["show"], ["backup", tmp_path / "backup"]):
        outcome = home.call("identity", *words)
        assert (outcome.code, "fix: " in outcome.err) == (2, True)
    assert home.call("identity", "restore", tmp_path / "none").code == 2


def test_an_old_backup_replaces_only_what_is_missing_or_damaged(founder: Home, tmp_path: Path) -> None:
    def expel(number: int) -> None:
        assert founder.call("swarm", "revoke", peer_text(peer(number)), "--yes").code == 0
        assert founder.call("peers", "ban", peer_text(peer(number))).code == 0

    expel(1)
    founder.call("identity", "backup", tmp_path / "backup")
    expel(2)
    (founder.folder.path / "issuer").write_bytes(b"damaged")

    assert founder.call("identity", "restore", tmp_path / "backup").code == 0
    assert founder.folder.swarm_state().revoked == {peer(1), peer(2)}
    assert PeerRegistry(founder.home / "peers.json").banned == [peer(1), peer(2)]
    assert founder.folder.issuer() is not None

    new = tmp_path / "new"
    assert p2ptrain("--home", new, "identity", "restore", tmp_path / "backup").code == 0
    assert PeerRegistry(new / "peers.json").banned == [peer(1)]


def test_a_backup_says_how_much_shared_data_it_lacks(founder: Home, tmp_path: Path) -> None:
    assert "did not fit" not in founder.call("identity", "backup", tmp_path / "small").err
    founder.folder.files.mkdir(exist_ok=True)
    (founder.folder.files / ("a" * 64)).write_bytes(bytes(20_000_000))
    assert "20.0 MB of shared data did not fit" in founder.call("identity", "backup", tmp_path / "large").err


def test_a_backup_has_a_ledger_of_any_size_and_says_what_it_holds(
    founder: Home, homes: MakeHome, tmp_path: Path
) -> None:
    assert "your own files" not in founder.call("identity", "backup", tmp_path / "plain").err
    ledger = msgspec.msgpack.encode({"table": bytes(20_000_000)})
    founder.folder.files.mkdir()
    (founder.folder.files / "splits-text").write_bytes(ledger[:100])
    (founder.folder.checkpoint / "ledger-text").write_bytes(ledger)
    assert "passages of your own text" in founder.call("-q", "identity", "backup", tmp_path / "backup").err
    new = homes("new")
    assert new.call("identity", "restore", tmp_path / "backup").code == 0
    assert (new.folder.files / "splits-text").read_bytes() == ledger, "the whole copy was saved"


@pytest.mark.parametrize("name", ["identity.pem", "swarm.msgpack", "root"])
@pytest.mark.parametrize(
    "harm", [Path.unlink, lambda file: file.write_bytes(b"")], ids=["deleted", "emptied"]
)
def test_a_backup_repairs_what_it_is_recommended_for(name, harm, founder: Home, tmp_path: Path) -> None:
    founder.call("identity", "backup", tmp_path / "backup")
    [file] = founder.home.rglob(name)
    whole = file.read_bytes()
    harm(file)
    assert name in founder.call("invite").err
    assert founder.call("identity", "restore", tmp_path / "backup").code == 0
    assert file.read_bytes() == whole
