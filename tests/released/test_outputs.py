"""A script goes on over the files that a release has written, and another swarm does not replace them."""

import shutil
from pathlib import Path

import pytest

from lab.daemon.helpers import p2ptrain
from tests.released.outputs import COMMANDS


@pytest.fixture(autouse=True)
def released(tmp_path, monkeypatch):
    shutil.unpack_archive(Path(__file__).with_name("d384a5a1-outputs.tar.xz"), tmp_path)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("words", COMMANDS)
def test_a_command_replaces_what_the_release_wrote_for_it(words):
    for _ in range(2):
        outcome = p2ptrain("--home=home", *words.split())
        assert outcome.code == 0, outcome.err


@pytest.mark.parametrize("words", COMMANDS[:4])
@pytest.mark.parametrize("home", ["home", "another"])
def test_a_later_swarm_of_the_same_name_does_not(home, words):
    assert p2ptrain("--home", home, "swarm", "create", "--name=old", "--task=digits", "--seed=2").code == 0
    outcome = p2ptrain("--home", home, *words.split())
    assert (outcome.code, "already exists" in outcome.err) == (2, True), outcome.err


def test_what_the_user_has_put_into_a_releases_export_stays():
    Path("folder/model.safetensors").write_text("trained on")
    assert "model.safetensors already exists" in p2ptrain("--home=home", *COMMANDS[1].split()).err
    assert Path("folder/model.safetensors").read_text() == "trained on"
