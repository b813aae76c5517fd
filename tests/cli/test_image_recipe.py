"""New runs of a convolutional network get a recipe. Older swarms and typed settings keep their meaning."""

import pytest

from lab.own_files import own_cache, write_pictures
from p2ptrain.cli.common.context import simulation_manifest
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.tasks import cifar10
from p2ptrain.trainer import solo
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup

pytestmark = pytest.mark.usefixtures(own_cache.__name__)


def founded(homes, task, *options) -> Manifest:
    home = homes("founder")
    home.found(*options, task=task)
    return home.folder.manifest()


def test_a_new_swarm_has_its_recipe_in_the_manifest(homes):
    manifest = founded(homes, "cifar10", "--set=batch_size=8", "--set=augment=false")
    cfg = cifar10.task.configure(manifest.task_config)
    assert (cfg.optimizer, cfg.batch_size, cfg.augment, cfg.lr_final) == ("muon", 8, False, 0)


def test_a_manifest_without_a_recipe_trains_as_before():
    cfg = cifar10.task.configure({})
    assert (cfg.optimizer, cfg.rate, cfg.batch_size, cfg.augment) == ("momentum", 0.01, 32, False)


@pytest.mark.parametrize(
    ("options", "settings"),
    [
        ("--set=lr=0.03", {"lr": 0.03}),
        ("--set=optimizer=adam", {"optimizer": "adam"}),
        ("--set=weight_decay=0.001", {"weight_decay": 0.001}),
        ("--set=model=resnet20", {"model": "resnet20"}),
        ("--strategy=restart", {}),
        ("--strategy=federated --set=lr=0.03", {"lr": 0.03}),
        ("--strategy=federated --set=outer=nesterov", {}),
        ("--strategy=federated --set=epochs=5", {}),
        ("--strategy=federated --parts=4 --skew=0.1", {}),
        ("--parts=4 --skew=0.1", {}),
    ],
)
def test_other_wishes_get_no_recipe(homes, options, settings):
    manifest = founded(homes, "cifar10", *options.split())
    assert manifest.task_config == settings
    assert "edition" not in manifest.strategy_config


def test_a_new_federation_has_its_recipe_and_keeps_a_typed_round(homes):
    manifest = founded(homes, "cifar10", "--strategy=federated", "--set=round_steps=7")
    assert manifest.strategy_config == {"round_steps": 7, "edition": 2}
    assert manifest.task_config["optimizer"] == "muon"


@pytest.mark.parametrize(("length", "decay"), [("--steps=0", None), ("--steps=500", 0.1)])
def test_only_a_federation_with_an_end_gets_weight_decay(homes, length, decay):
    assert founded(homes, "cifar10", "--strategy=federated", length).task_config.get("weight_decay") == decay


@pytest.mark.parametrize("strategy", ["gossip", "federated", "restart"])
def test_a_simulation_trains_as_a_new_swarm_would(homes, strategy):
    options = {"strategy": strategy, "task_set": ("model=vgg16_narrow",), "strategy_set": (), "data": None}
    simulated = simulation_manifest("cifar10", options)
    real = founded(homes, "cifar10", f"--strategy={strategy}", "--set=model=vgg16_narrow")
    assert (simulated.task_config, simulated.strategy_config) == (real.task_config, real.strategy_config)


@pytest.mark.parametrize(
    ("setting", "optimizer"),
    [("augment=false", "muon"), ("lr=0.01", None), ("edition=1", None)],
)
def test_the_optimiser_of_a_new_swarm_of_pictures(homes, tmp_path, setting, optimizer):
    photos = write_pictures(tmp_path / "photos")
    manifest = founded(homes, "pictures", f"--data={photos}", "--set=size=16", f"--set={setting}")
    assert manifest.task_config.get("optimizer") == optimizer


def test_one_computer_trains_as_a_new_swarm_would(tmp_path):
    folders.set_user_data(str(write_pictures(tmp_path / "photos")))
    try:
        run = solo.SoloRun(Setup(task="pictures", task_config={"size": 16}, device="cpu", threads=1))
    finally:
        folders.set_user_data("")
    assert run.parts.trainer.is_muon
    assert solo.check("cifar10", {}) != solo.check("cifar10", {"optimizer": "momentum"})
