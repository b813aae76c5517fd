"""`export` takes the trainer's score while it holds, and never a stale one."""

import os

import pytest
from msgspec.structs import replace

from lab.own_files import own_cache, write_pictures, write_story, write_table  # noqa: F401
from p2ptrain.protocol.effects import Evaluate, Split
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks.pictures import answering
from p2ptrain.trainer import result, score_file, scoring
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find
from p2ptrain.trainer.weights.blobs import MemoryBlobs

SETTINGS = {"text": {"size": "140k"}, "table": {"target": "churned"}, "pictures": {"size": 16}, "digits": {}}


@pytest.fixture(params=SETTINGS)
def model(request, tmp_path):
    """A model whose weights a trainer has tested."""
    name, data = request.param, tmp_path / "data"
    data.mkdir()
    write = {"text": lambda: write_story(data / "a.txt"), "table": lambda: write_table(data / "a.csv")}
    write.get(name, lambda: write_pictures(data))()
    folders.set_user_data(str(data))
    settings = find(name).completed(SETTINGS[name])
    setup = Setup(task=name, task_config=settings, device="cpu", checkpoint_folder=str(tmp_path), costs=False)
    Engine(setup, MemoryBlobs()).perform(Evaluate("test", (OWN,), Split.TEST))
    return result.build(setup)


def is_tested_again(model):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model, "measure", lambda **_: None)
        return model.tested() is None


def test_the_stored_score_is_what_a_test_would_find(model):
    assert not is_tested_again(model)
    stored, measured = model.tested(), model.measure(is_brief=True)
    names = "loss", "error", "accuracy", "accuracy_error", "bits_per_byte"
    figures = [[getattr(one, name) or 0 for name in names] for one in (stored, measured)]
    assert figures[0] == pytest.approx(figures[1], rel=1e-4)
    assert (stored.examples, stored.caveats) == (measured.examples, measured.caveats)


def test_other_weights_settings_or_data_are_tested_again(model, tmp_path):
    before = model.vector.flat.clone()
    model.vector.flat[-1] += 1e-3
    assert is_tested_again(model)
    model.vector.load(before)

    model.is_personal = True
    assert is_tested_again(model)
    model.is_personal = False

    setup, model.setup = model.setup, replace(model.setup, seed=model.setup.seed + 1)
    assert is_tested_again(model)
    model.setup = setup

    stored = (tmp_path / score_file.FILE).read_bytes()
    (tmp_path / score_file.FILE).write_bytes(stored[:-9])
    assert is_tested_again(model)
    (tmp_path / score_file.FILE).write_bytes(stored)
    assert not is_tested_again(model)

    if model.task.name == "digits":
        labels = result.loader.load(model.task, model.cfg, "test").tensors[1]
        labels[0] += 1
        try:
            assert is_tested_again(model)
        finally:
            labels[0] -= 1
    else:
        file = next(one for one in (tmp_path / "data").rglob("*") if one.is_file())
        os.utime(file, (1e9, 1e9))
        assert is_tested_again(model)


@pytest.mark.parametrize("model", ["table", "pictures"], indirect=True)
def test_a_scorecard_takes_no_second_pass(model):
    seen = []
    with model.net.register_forward_pre_hook(lambda _, inputs: seen.append(len(inputs[0]))):
        measured = model.measure()
    assert sum(seen) == measured.examples + 2, "a probe has two"
    examples = model._examples("test")
    assert measured.scorecard == scoring.scored(model.net, model.task, model.cfg, examples, measured.loss)[0]


@pytest.mark.parametrize("model", ["pictures"], indirect=True)
def test_a_folder_is_predicted_in_batches_and_in_order(model, tmp_path):
    (tmp_path / "data" / "blue" / "5.png").write_bytes(b"no picture")
    seen = []
    with model.net.register_forward_pre_hook(lambda _, inputs: seen.append(len(inputs[0]))):
        _, *rows = model.predict(tmp_path / "data")
    assert seen == [23]
    assert [row[0] for row in rows] == list(answering.pictures_in([tmp_path / "data"]))
    assert [row[0] for row in rows if row[3]] == ["blue/5.png"]
    for name, label, share, _ in (row for row in rows if not row[3]):
        alone, percent = model.sample(str(tmp_path / "data" / name)).split()[:2]
        assert (alone, int(percent)) == (f"{label}:", pytest.approx(100 * share, abs=0.51))
