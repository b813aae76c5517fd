"""New runs of a convolutional network get a recipe. Older swarms and typed settings keep their meaning."""

import pytest

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.tasks import cifar10
from p2ptrain.trainer import solo
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.messages import Setup
from tests.own_files import own_cache, write_pictures

pytestmark = pytest.mark.usefixtures(own_cache.__name__)


def founded(homes, task, *options) -> Manifest:
    home = homes("founder")
    home.found(*options, task=task)
    return home.folder.manifest()


def test_a_new_swarm_has_its_recipe_in_the_manifest(homes):
    manifest = founded(homes, "cifar10", "--set=batch_size=8", "--set=augment=false")
    cfg = cifar10.task.configure(manifest.task_config)
    assert (cfg.optimizer, cfg.batch_size, cfg.augment, cfg.lr_final) == ("muon", 8, False, 0)
    assert not manifest.needs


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
        ("--strategy=federated", {}),
        ("--parts=4 --skew=0.1", {}),
        ("--compatible", {}),
    ],
)
def test_other_wishes_get_no_recipe(homes, options, settings):
    assert founded(homes, "cifar10", *options.split()).task_config == settings


@pytest.mark.parametrize(
    ("setting", "optimizer"),
    [("augment=false", "muon"), ("lr=0.01", None), ("edition=1", None), ("reader=2", None)],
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
