"""Settings and invites as people type and paste them, and the resulting error messages."""

import errno
import json
import logging
import os
import sys
from io import StringIO
from pathlib import Path

import click
import pytest

from lab.daemon.helpers import PACED, p2ptrain
from p2ptrain.cli.commands import join
from p2ptrain.daemon.reporting.logs import ConsoleFormatter
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.operations import updating
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.validation import Rate

pytestmark = pytest.mark.usefixtures("forked_trainers", "slow_steps")

TASK = """
import os, torch
from p2ptrain import Task
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.recipe import Recipe

class Examples:
    def __init__(self, cfg, split):
        self.split, self.classes = split, sorted(os.listdir(os.environ["P2PTRAIN_DATA"]))
    def __len__(self):
        return 300
    def __getitem__(self, index):
        if (self.split, index) == ("test", 123):
            raise OSError("image file is truncated")
        return torch.full((4,), index % 2.0), index % 2

task = Task("mine", "1", lambda cfg: torch.nn.Linear(4, 2), Examples, classification, Recipe)
"""


@pytest.fixture
def mine(tmp_path, monkeypatch):
    (tmp_path / "of_mine.py").write_text(TASK)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("P2PTRAIN_DATA", str(tmp_path))
    return "of_mine:task"


@pytest.mark.parametrize("text", ["16Mb/s", "16 Mbps", "16mbps", "16 MBit/s", "2MB/s", "2MBps", "2mb/s"])
def test_bits_and_bytes(text):
    assert Rate.read(text) == 2e6


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_settings_from_windows_editors_are_read_correctly(home, encoding):
    text = "name = 'Ana \"J\"'\r\n[training]\r\ndata = 'D:\\new'\r\ndevice = 'GPU 1'\r\n"
    (home.home / "config.toml").write_bytes(text.encode(encoding))
    shown = [home.call("config", "get", name).out for name in ("name", "training.data", "training.device")]
    assert shown == ['Ana "J"\n', "D:\\new\n", "cuda:1\n"]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('training.data = "D:\\new"', "single quotes"),
        ('training.data = "C:\\Users"', "single quotes"),
        ("name = “Ana”", "straight quotes"),
        ('training.device = "RTX"', "not a device"),
        ('training.device = "cuda:63"', "cuda:63"),
        ('training.data = "/no/such"', "no folder"),
        ('training.data = "."', "depends on where"),
        ('network.listen = "192.0.2.7"', "no address"),
    ],
)
def test_config_check_finds_unusable_settings(home, line, words, monkeypatch):
    monkeypatch.setattr("p2ptrain.daemon.doctor.gpu.PROBE_TIMEOUT_S", 60.0)
    (home.home / "config.toml").write_text(line, "utf-8")
    checked = home.call("config", "check")
    assert checked.code == 2
    assert words in checked.err


def test_an_invalid_setting_can_be_replaced_and_paths_become_absolute(home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (home.home / "config.toml").write_text('[training]\ndata = "D:\\new"')
    assert "no folder" in home.call("config", "set", "training.data", '"my photos"').err
    assert home.call("config", "get", "training.data").out == f"{tmp_path / 'my photos'}\n"
    assert "add the unit" in home.call("config", "set", "limits.disk", "20").err


def test_a_late_failure_names_the_example_and_keeps_the_work(mine, tmp_path):
    ran = p2ptrain("task", "run", mine, "--steps", 20, "--save", "w.safetensors")
    assert ran.code
    assert "example 123" in ran.err
    assert json.loads((tmp_path / "w.json").read_text())["steps"] == 20
    assert (tmp_path / "w.safetensors").stat().st_mode == (tmp_path / "w.json").stat().st_mode
    assert "example 123" in p2ptrain("task", "check", mine).out


def test_members_whose_data_differ_are_reported(homes, mine, tmp_path):
    first, second = homes("first"), homes("second")
    for home, name in ((first, "cats"), (second, "Cats")):
        (tmp_path / f"{home.name}-data" / name).mkdir(parents=True)
        home.call("config", "set", "training.data", f"{home.name}-data")
        home.call("config", "set", "limits.duty", "5%")
    first.found(task=mine)
    first.start()
    assert second.call("join", first.invite(), "--yes", "--trust", mine).code == 0
    second.start()
    for home in (first, second):
        (warning,) = home.until(lambda status: status.warnings, "there is no warning").warnings
        assert "cats" in warning
        assert "Cats" in warning
        assert "its data differ" in home.call("peers").out
    assert first.terminate() == 0
    second.until(
        lambda status: "no other member can be reached" in status.node.reason, "it advises an invite"
    )


@pytest.mark.parametrize(
    "form",
    [
        "{}{}.",
        "<{}{}>",
        "“{}{}”",
        "> {}\r\n> {}",
        "\ufeff{}\u200b{}",
        "│ {}- │\n│ {} │",
        "It begins with p2pt1! Run `p2ptrain join {}{} --start` and see",
    ],
)
def test_an_invite_survives_chats_and_mails(home, form):
    home.found()
    invite = home.invite()
    assert decode_invite(form.format(invite[:99], invite[99:])) == decode_invite(invite)


def test_join_asks_for_the_invite_and_never_joins_unasked(homes, monkeypatch):
    founder, friend = homes("founder"), homes("friend")
    founder.found()
    founder.start("bootstrap")
    invite = founder.invite("--uses", "1")
    unasked = friend.call("join", invite)
    assert (unasked.code, "--yes" in unasked.err) == (2, True)
    monkeypatch.setattr(sys, "stdin", StringIO("n\n"))
    with pytest.raises(click.Abort):
        join.confirm_without_terminal(decode_invite(invite))
    assert (
        friend.call("join", "--no-start", "--trust", PACED, stdin=f"{invite[:80]}\n{invite[80:]}\ny\n").code
        == 0
    )
    assert friend.folder.swarm == founder.folder.swarm


def test_a_full_disk_is_reported_before_starting(home, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(Path, "write_bytes", full)
    assert f"the disk is full ({home.home})" in home.call("start", "-d").err


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has names that are not Unicode")
def test_a_home_with_a_name_in_latin_1_is_refused_at_once(tmp_path):
    assert "UTF-8" in p2ptrain("--home", tmp_path / os.fsdecode(b"Dat\xe4n"), "start", "-d").err


def test_the_terminal_gets_sentences():
    record = logging.makeLogRecord(
        {"msg": "%s", "args": ("peer_up peer=k3f7",), "sentence": "Ana is 100% up"}
    )
    assert ConsoleFormatter("%(message)s").format(record) == "Ana is 100% up"


@pytest.mark.parametrize(
    ("marker", "method"), [("uv-receipt.toml", "uv tool"), ("pipx_metadata.json", "pipx"), ("x", "pip")]
)
def test_updates_use_the_original_source_and_never_a_package_name(tmp_path, monkeypatch, marker, method):
    clone, package = tmp_path / "my clone", tmp_path / "site-packages" / "p2ptrain"
    (clone / ".git").mkdir(parents=True)
    (tmp_path / marker).touch()
    monkeypatch.setattr(updating, "origin", lambda: {"url": clone.as_uri(), "dir_info": {}})
    found = updating.installation(tmp_path, package)
    assert (found.method, found.first[2:4], found.update[-1]) == (method, (str(clone), "pull"), str(clone))
    monkeypatch.setattr(updating, "origin", dict)
    with pytest.raises(P2PTrainError, match="not from a clone"):
        updating.installation(tmp_path, package)
