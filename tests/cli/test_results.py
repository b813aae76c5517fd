"""`evaluate`, `try` and `export`."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file, save_file

from lab.daemon.helpers import Home, p2ptrain
from p2ptrain.home.home import find_home
from p2ptrain.home.swarms import Swarms, own_identity
from p2ptrain.node.strategies import is_personal
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build
from p2ptrain.trainer.task import find
from tests.daemon.conftest import homes_in

pytestmark = pytest.mark.usefixtures("forked_trainers")

STEPS = 300


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """A home whose swarm has finished, and whose daemon has stopped."""
    with homes_in(tmp_path_factory.mktemp("results")) as make:
        home = make()
        home.found("--steps", str(STEPS), task="digits")
        home.start()
        home.until(lambda status: home.finished, "it does not finish")
        home.result = home.now().node  # type: ignore[attr-defined]
        assert home.call("export", "-o", home.home / "running.safetensors").code == 0
        assert home.terminate() == 0
        yield home


def test_the_card_describes_the_export(trained: Home, tmp_path: Path) -> None:
    out = tmp_path / "model.safetensors"
    outcome = trained.call("export", "-o", out)
    assert outcome.code == 0
    node = trained.result  # type: ignore[attr-defined]
    card = msgspec.json.decode((tmp_path / "model.json").read_bytes())
    assert card["sha256"] == hashlib.sha256(out.read_bytes()).hexdigest()
    assert (card["task"], card["task_version"], card["settings"]) == ("digits", "1", {})
    assert (card["swarm"], card["strategy"], card["members"]) == ("test", "gossip", 1)
    assert (card["steps"], card["samples"], card["parameters"]) == (STEPS, 32 * STEPS, node.parameters)
    assert card["accuracy"] == pytest.approx(node.test_accuracy)
    assert card["loss"] == pytest.approx(node.test_loss, rel=1e-5)
    assert card["examples"] == 360
    assert card["data_licence"]
    assert card["p2ptrain"]
    assert card["date"]
    running = trained.home / "running.safetensors"
    assert all(torch.equal(a, load_file(out)[name]) for name, a in load_file(running).items())


def test_an_export_takes_the_score_of_the_finished_run(
    trained: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2ptrain.trainer.result.Evaluator", None)
    assert trained.call("export", "-o", tmp_path / "a.safetensors").code == 0
    card = msgspec.json.decode((tmp_path / "a.json").read_bytes())
    assert card["loss"] == trained.result.test_loss  # type: ignore[attr-defined]


def test_an_export_loads_with_plain_pytorch(trained: Home, tmp_path: Path) -> None:
    """As in the README."""
    out = tmp_path / "model.safetensors"
    assert trained.call("export", "-o", out).code == 0
    task = find("digits")
    net = task.model(task.configure({}))
    net.load_state_dict(load_file(out))
    images, labels = task.data(task.configure({}), "test")[:]
    with torch.no_grad():
        right = net.eval()(images.float() / 16).argmax(1) == labels
    card = msgspec.json.decode((tmp_path / "model.json").read_bytes())
    assert float(right.float().mean()) == pytest.approx(card["accuracy"])


def test_evaluate_measures_what_a_swarm_trained(trained: Home, tmp_path: Path) -> None:
    node = trained.result  # type: ignore[attr-defined]
    reply = trained.call("evaluate", "--device", "cpu", "--json").json
    assert set(reply) >= {"loss", "error", "accuracy", "examples", "parameters", "seconds"}
    assert reply["loss"] == pytest.approx(node.test_loss, rel=1e-5)
    assert reply["accuracy"] == pytest.approx(node.test_accuracy)
    assert (reply["examples"], reply["parameters"]) == (360, node.parameters)
    held_out = trained.call("evaluate", "test", "--split", "validation", "--json").json
    assert held_out["examples"] == round(0.15 * 1437)
    assert held_out["loss"] == pytest.approx(node.loss, rel=1e-4)
    file = trained.home / "running.safetensors"
    assert trained.call("evaluate", "--weights", file, "--json").json["loss"] == reply["loss"]
    assert "accuracy" in trained.call("evaluate").out


def test_a_personalised_model_is_evaluated_on_matching_data_and_marked(
    trained: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not is_personal(trained.folder.manifest())
    settings = {"strategy": "federated", "strategy_config": {"mode": "transfer"}}
    assert is_personal(Manifest(name="t", task="digits", **settings))
    assert not is_personal(Manifest(name="t", task="digits", strategy="of_another:Computer"))
    monkeypatch.setattr("p2ptrain.node.strategies.is_personal", lambda _: True)
    assert "like this node's" in trained.call("evaluate").out
    assert "like this node's" not in trained.call("evaluate", "--split", "validation").out
    assert "like this node's" in trained.call("export", "-o", tmp_path / "a.safetensors").out
    assert msgspec.json.decode((tmp_path / "a.json").read_bytes())["is_personal"]
    result = build(Setup(task="digits", device="cpu", parts=5, balance=0.0))
    result.is_personal = True
    assert result.measure().examples < 200, "only one part's classes"


def test_try_classifies_an_image(trained: Home, tmp_path: Path) -> None:
    from PIL import Image

    Image.new("L", (20, 20), 200).save(tmp_path / "a.png")
    for words in (("test", tmp_path / "a.png"), (tmp_path / "a.png",)):
        outcome = trained.call("try", *words)
        assert outcome.code == 0
        assert "%" in outcome.out
    assert "true label" in trained.call("try").out  # a random test example


def test_a_short_id_prefix_is_part_of_the_prompt(trained: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2ptrain.trainer.result.TrainedModel.sample", lambda _, prompt: prompt)
    id_ = trained.folder.path.name
    for word, prompt in ((id_[0], f"{id_[0]} midsummer"), (id_[:8], "midsummer"), ("test", "midsummer")):
        assert trained.call("try", word, "midsummer").out == f"{prompt}\n"


def test_the_card_never_overwrites_the_weights(trained: Home, tmp_path: Path) -> None:
    assert trained.call("export", "-o", tmp_path / "a.json").code == 0
    assert msgspec.json.decode((tmp_path / "a.json.json").read_bytes())["file"] == "a.json"
    assert trained.call("evaluate", "--weights", tmp_path / "a.json").code == 0


def test_an_untrained_swarm_has_no_result(home: Home) -> None:
    home.found(task="digits")
    for command in ("export", "evaluate", "try"):
        outcome = home.call(command)
        assert outcome.code == 1
        assert "yet" in outcome.err


def test_an_attached_swarm_without_a_result_is_explained(home: Home) -> None:
    place = find_home(str(home.home))
    manifest = Manifest(name="mine", task="attached:mine")
    Swarms(place.swarms).create(manifest, own_identity(place), 0)
    outcome = home.call("export")
    assert outcome.code == 2
    assert "loop" in outcome.err


def test_an_export_without_data_says_so_on_the_card(
    trained: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from p2ptrain.protocol.errors import ConfigError

    def absent(*_: object, **__: object) -> None:
        raise ConfigError("the data is not here")

    monkeypatch.setattr("p2ptrain.trainer.data.loader.load", absent)
    assert trained.call("export", "-o", tmp_path / "a.safetensors").code == 0
    card = msgspec.json.decode((tmp_path / "a.json").read_bytes())
    assert (card["accuracy"], card["unmeasured"]) == (None, "the data is not here")


def test_an_unwritable_export_is_reported(trained: Home, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    outcome = trained.call("export", "-o", tmp_path / "file" / "a.safetensors")
    assert outcome.code == 2
    assert "cannot be written" in outcome.err


def test_a_damaged_checkpoint_falls_back_to_the_previous_one(trained: Home, tmp_path: Path) -> None:
    folder = trained.folder.checkpoint
    files = {path: path.read_bytes() for path in folder.iterdir()}
    try:
        latest = folder / "checkpoint.safetensors"
        latest.write_bytes(latest.read_bytes()[:-10])
        outcome = trained.call("export", "-o", tmp_path / "a.safetensors")
        assert outcome.code == (0 if (folder / "checkpoint.previous.safetensors").exists() else 1)
        assert latest.exists()
    finally:
        for path, content in files.items():
            path.write_bytes(content)


def test_evaluate_loads_weights_from_a_file(tmp_path: Path) -> None:
    net = find("digits").model(find("digits").configure({}))
    save_file(
        {f"module.{name}": value for name, value in net.state_dict().items()}, tmp_path / "a.safetensors"
    )
    words = ["evaluate", "--task", "digits", "--weights", tmp_path / "a.safetensors"]
    assert p2ptrain(*words, "--json").json["examples"] == 360
    wrong = p2ptrain(*words, "--set", "width=8")
    assert wrong.code == 1
    assert "(8,)" in wrong.err
    both = p2ptrain("evaluate", "friends", "--task", "digits")
    assert both.code == 2
    assert "only one" in both.err
    assert "untrained" in p2ptrain("evaluate", "--task", "digits").err
