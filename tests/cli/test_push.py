"""`export --push` and the model card."""

import pytest
import yaml

from lab.daemon.helpers import p2ptrain
from lab.own_files import own_cache, write_story  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from lab.trainer.helpers import InspectedEngine
from p2ptrain.daemon.public.profile import set_profile
from p2ptrain.daemon.training.trainer import trainer_setup
from p2ptrain.home.config import Config
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.protocol.effects import Checkpoint
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints


@pytest.fixture
def export(tmp_path):
    home, text = tmp_path / "home", write_story(tmp_path / "a.txt")
    p2ptrain(
        "--home", home, "swarm", "create", "--name=tales", "--task=text", "--data", text, "--set=context=8"
    )
    folder = Swarms(Home(home).swarms).find(None)
    set_profile(folder, Profile("Tales of <b>cats</b>", "Apache-2.0"))
    swarm_files.use(folder.files)
    setup = trainer_setup(folder.manifest(), Config(), folder)
    InspectedEngine(setup, checkpoints=FolderCheckpoints(folder.checkpoint)).perform(Checkpoint(b""))
    return lambda *words, **how: p2ptrain("--home", home, "export", "-o", tmp_path / "out", *words, **how)


def test_only_the_export_is_uploaded_with_its_card(hub, export, tmp_path, monkeypatch):
    refused = export("--as=gguf", "--push=others/tales")
    assert (refused.code, "hf auth login" in refused.err, hub.models) == (1, True, {})
    (tmp_path / "out" / "diary.txt").touch()
    hub.models["us/tales"] = {"adapter.gguf": b"old", "LICENSE": b"kept"}
    said = export("--as=gguf", "--push=us/tales").err
    assert f"uploaded to {hub.url}/us/tales" in said
    files = hub.models["us/tales"]
    assert (sorted(files), hub.private) == (
        ["LICENSE", "Modelfile", "README.md", "model.gguf"],
        {"us/tales": True},
    )
    assert files["model.gguf"] == (tmp_path / "out" / "model.gguf").read_bytes()
    _, metadata, card = files["README.md"].decode().split("---\n")
    assert yaml.safe_load(metadata)["license"] == "apache-2.0"
    assert all(
        one in card
        for one in ("`Tales of <b>cats</b>`", "data: `each member's own texts`", "Contributors\n\n- `")
    )
    monkeypatch.setattr("huggingface_hub.get_token", lambda: None)
    assert "not logged in" in export("--push=us/tales").err


def test_a_private_model_goes_public_only_after_a_warning(hub, export):
    words = "--as=transformers", "--push=us/tales", "--public"
    declined = export(*words, stdin="n\n")
    assert (declined.code != 0, "has read private files" in declined.err, hub.models) == (True, True, {})
    assert "has read private files" in export(*words).err  # a script goes on
    assert hub.private == {"us/tales": False}


def test_a_private_model_is_not_put_into_a_repository_that_is_public(hub, export):
    hub.models["us/tales"], hub.private["us/tales"] = {}, False
    refused = export("--as=transformers", "--push=us/tales")
    assert (refused.code != 0, "us/tales is public" in refused.err, hub.models["us/tales"]) == (
        True,
        True,
        {},
    )
    assert export("--as=transformers", "--push=us/tales", "--public").code == 0
    assert hub.models["us/tales"]
