"""A run knows its code and its data, keeps enough to be exported without them, and may go by a metric."""

import io
import sys
from dataclasses import replace
from random import Random

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import save
from torch import nn
from torch.utils.data import TensorDataset

from p2ptrain.api import load_weights
from p2ptrain.node.strategies import known
from p2ptrain.protocol.effects import Checkpoint, Evaluate, Train
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.experiment import Experiment
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import CHOSEN, OWN
from p2ptrain.sim import scenario
from p2ptrain.trainer import source_files, swarm_files
from p2ptrain.trainer.data.sketch import difference, sketch_of
from p2ptrain.trainer.experiment import load_start
from p2ptrain.trainer.export_files import WITHOUT_FROZEN
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build_as_trained
from p2ptrain.trainer.task import OtherDataError, find
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints, MemoryCheckpoints
from tests.trainer.odd_models import odd_model, outputs

# -- code --------------------------------------------------------------------------------------------------

FILES = {
    "lab_task.py": "import os, lab_nets\nfrom lab_kit.losses import dice\ndef data():\n    import lab_late\n",
    "lab_nets.py": "WIDTH = 8\n",
    "lab_late.py": "",
    "lab_plots.py": "import lab_task\n",
    "lab_kit/__init__.py": "",
    "lab_kit/losses.py": "from . import soft\ndice = 1\n",
    "lab_kit/soft.py": "",
    "lab_kit/unused.py": "",
}
USED = sorted(FILES.keys() - {"lab_plots.py", "lab_kit/unused.py"})


@pytest.fixture
def lab(tmp_path, monkeypatch):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(text.encode())
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def test_the_code_is_the_tasks_module_and_what_it_imports_from_beside_it(lab):
    signed = Experiment(code=source_files.digests("lab_task:task"))
    assert list(signed.code) == USED
    assert "lab_task" not in sys.modules
    for name in FILES:
        (lab / name).write_bytes(FILES[name].replace("\n", "\r\n").encode())
    assert source_files.differing(signed) == []
    for name in FILES:
        (lab / name).write_bytes(f"{FILES[name]}# edited\n".encode())
        assert source_files.differing(signed) == [name] * (name in USED)
        (lab / name).write_bytes(FILES[name].encode())
    (lab / "lab_nets.py").unlink()
    assert source_files.differing(signed) == ["lab_nets.py"]


@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ("0.1", "-3e-4", False),
        ("'é'", '"adam"', False),
        ("= 8", "= 128", False),
        ("0.1", "print()", True),
        ("= 2", "= 3", True),
        ("= 4", "= 5", True),
        ("lr: float", "lr: int", True),
    ],
)
def test_only_the_defaults_of_signed_settings_are_left_out(lab, old, new, differs):
    text = "class Config:\n lr: float = 0.1\n by: str = 'é'; width: int = 8\n other: int = 2\n"
    text += "class Net:\n width: int = 4\n"
    defaults = "Config.lr", "Config.by", "Config.width"
    (lab / "lab_task.py").write_text(text, "utf-8")
    signed = Experiment(code=source_files.digests("lab_task:task", defaults), defaults=defaults)
    (lab / "lab_task.py").write_text(text.replace(old, new), "utf-8")
    assert bool(source_files.differing(signed)) is differs


def test_a_module_that_is_imported_by_name_counts_once_it_has_run(lab, monkeypatch):
    monkeypatch.setitem(sys.modules, "lab_kit.unused", sys.modules["toys"])
    assert "lab_kit/unused.py" in source_files.digests("lab_task:task")


# -- data --------------------------------------------------------------------------------------------------


def tensors(seed):
    rng, generator = Random(seed), torch.Generator().manual_seed(seed)
    count, width = rng.choice([40, 3000, 50_000]), rng.choice([1, 16, 100])
    inputs = rng.choice([0, 1000]) + rng.choice([1e-3, 1, 300]) * torch.randn(
        count, width, generator=generator
    )
    return inputs, torch.randint(rng.choice([2, 1000]), (count,), generator=generator)


@pytest.mark.parametrize("seed", range(20))
def test_rounding_is_no_difference_and_one_stale_label_is(seed):
    inputs, labels = tensors(seed)
    signed = sketch_of(TensorDataset(inputs, labels), TensorDataset(inputs, labels))
    for rounded in (inputs * (1 + 1e-7 * torch.randn_like(inputs)), inputs.nextafter(inputs + 1)):
        assert difference(signed, TensorDataset(rounded, labels)) == ""
    stale, at = labels.clone(), Random(seed).randrange(len(labels))
    stale[at] = labels.max() if labels[at] < labels.max() / 2 else 0
    assert "part `1`" in difference(signed, TensorDataset(inputs, stale))
    assert "other values" in difference(signed, TensorDataset(inputs, labels.flip(0)))
    assert "examples instead of" in difference(signed, TensorDataset(inputs[1:], labels[1:]))


class Photos:
    """Decodes and augments each example when it is asked for."""

    def __init__(self, folder, *, is_off=False, stale=None, rng=None):
        self._folder, self._is_off, self._stale, self._rng = folder, is_off, stale, rng

    def __len__(self):
        return 50

    def __getitem__(self, index):
        noise, file = np.random.default_rng(index), io.BytesIO()
        Image.fromarray(noise.integers(0, 255, (16, 16, 3), np.uint8)).save(file, "JPEG")
        pixels = np.asarray(Image.open(file)).astype(np.float32)
        pixels += self._is_off * noise.integers(-1, 2, pixels.shape) * (noise.random(pixels.shape) < 0.3)
        flipped = pixels[:, ::-1] if (self._rng or np.random).random() < 0.5 else pixels
        picture = torch.from_numpy(flipped.copy()) + torch.rand(())
        caption = "a cat" if index == self._stale else "a dog"
        return {"picture": picture, "caption": caption, "file": str(self._folder)}


def test_another_decoder_and_another_folder_are_no_difference(tmp_path):
    before = torch.get_rng_state()
    signed = sketch_of(Photos(__file__), Photos(__file__))
    assert torch.equal(before, torch.get_rng_state())
    (tmp_path / "elsewhere").touch()
    assert signed.read >= 32
    assert difference(signed, Photos(tmp_path / "elsewhere", is_off=True)) == ""
    assert "`caption`" in difference(signed, Photos(__file__, stale=0))


def test_data_that_is_never_the_same_twice_is_compared_by_its_size():
    signed = sketch_of(Photos(__file__, rng=Random(1)), Photos(__file__, rng=Random(2)))
    assert (signed.read, difference(signed, Photos(__file__, rng=Random(3)))) == (0, "")


def task_of(**changes):
    sys.modules["toys"].own = replace(find("toys:plain"), **changes)
    return "toys:own"


def test_a_member_with_other_data_does_not_train(engine):
    inputs, labels = torch.randn(200, 4), torch.arange(200) % 3
    signed = Experiment(data={"train": sketch_of(*[TensorDataset(inputs, labels)] * 2)})
    engine(task_of(data=lambda *_: TensorDataset(inputs, labels)), experiment=signed)
    with pytest.raises(OtherDataError, match="train data"):
        engine(task_of(data=lambda *_: TensorDataset(inputs, labels.roll(1))), experiment=signed)


# -- without the task --------------------------------------------------------------------------------------


def trained(engine, folder, model):
    """Return the model of a run, and what is left of it once its task is gone."""
    name = task_of(model=lambda cfg: model())
    one = engine(name, checkpoints=FolderCheckpoints(folder), checkpoint_folder=str(folder))
    one.perform(Train(5))
    one.perform(Checkpoint(b""))

    def stored():
        found = build_as_trained(Setup(task=name, checkpoint_folder=str(folder)))
        found.load_checkpoint(folder)
        return found

    return one.trainer.net, stored


@pytest.mark.parametrize("seed", range(20))
def test_a_run_is_exported_and_continued_whole_without_its_task(engine, tmp_path, seed):
    net, stored = trained(engine, tmp_path, lambda: odd_model(seed))
    del sys.modules["toys"].own
    model = stored()
    model.save(tmp_path / "export.safetensors")
    load_weights(exported := odd_model(seed), tmp_path / "export.safetensors")
    assert torch.equal(outputs(exported), outputs(net))
    with swarm_files.using(tmp_path / "files"):
        start = swarm_files.current().put([save(model.as_start())])
        later = engine(task_of(model=lambda cfg: odd_model(seed)), seed=9, experiment=Experiment(start=start))
    assert torch.equal(outputs(later.trainer.net), outputs(net))


def based(width=3, fill=1.0):
    net = nn.Sequential(nn.Linear(4, width), nn.Linear(width, 3))
    net.base = nn.Parameter(torch.full((2_000_000,), fill), requires_grad=False)
    return net


def test_a_large_base_is_not_stored_and_comes_from_any_code_that_still_has_it(engine, tmp_path):
    net, stored = trained(engine, tmp_path, based)
    assert sum(one.stat().st_size for one in tmp_path.iterdir()) < 100_000
    task_of(model=lambda cfg: based(width=5))
    assert (stored().note, stored().net.state_dict().keys()) == ("", net.state_dict().keys())
    task_of(model=lambda cfg: based(width=5, fill=2.0))
    assert (stored().note, "base" in stored().net.state_dict()) == (WITHOUT_FROZEN, False)
    start = stored().as_start()
    assert len(save(start)) < 100_000
    load_start(same := based(), start)
    assert torch.equal(same[0].weight, net[0].weight)
    with pytest.raises(WeightsError, match="`base`"):
        load_start(based(fill=2.0), start)


# -- by a metric -------------------------------------------------------------------------------------------


def peaked(net, batch):
    """`closeness` is highest when the loss passes 0.7, long before the end, and `youth` at the start."""
    losses, metrics = classification(net, batch)
    miss = (losses.mean() - 0.7).abs()
    return losses, metrics | {"closeness": -miss, "miss": miss, "youth": losses.mean()}


@pytest.mark.parametrize("best_by", ["closeness", "-miss"])
def test_the_trainer_keeps_the_best_weights_by_the_metric_across_a_restart(engine, best_by):
    name, store, seen = task_of(loss=peaked), MemoryCheckpoints(), []
    for _ in range(12):
        one = engine(name, checkpoints=store, experiment=Experiment(best_by=best_by))
        one.perform(Train(4))
        seen.append(one.perform(Evaluate("x", (OWN,))).metrics[0]["miss"])
        one.perform(Checkpoint(b""))
    assert one.perform(Evaluate("x", (CHOSEN,))).metrics[0]["miss"] == min(seen) < min(seen[0], seen[-1])


def test_a_metric_that_the_task_lacks_is_refused(engine):
    with pytest.raises(ManifestError, match=r"`dice`.*closeness"):
        engine(task_of(loss=peaked), experiment=Experiment(best_by="dice"))


@pytest.mark.parametrize("strategy", known())
def test_under_every_strategy_the_members_end_with_one_result_that_is_best_by_the_metric(strategy):
    def results(best_by):
        experiment = Experiment(best_by=best_by)
        manifest = Manifest(
            name="t", task=task_of(loss=peaked), strategy=strategy, steps=200, experiment=experiment
        )
        wanted = scenario.Scenario(manifest=manifest, peers=3, seed=1, for_s=0, alone=False)
        scenario.run_to_end(world := scenario.build(wanted), wanted)
        return [host.node.context.result for host in world.hosts.values()]

    by_loss, by_metric = results(""), results("youth")
    assert len({one.settled_offer.blob for one in by_metric}) == 1
    assert by_metric[0].tested.metrics["youth"] > 1.1 * by_loss[0].tested.metrics["youth"]
