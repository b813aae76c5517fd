"""Summaries of features, the head that is solved from them, and the trainer's part in both."""

import math

import pytest
import safetensors.torch
import torch

from lab.own_files import own_cache, write_pictures, write_resnet  # noqa: F401
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import SOLVED, hash_blob
from p2ptrain.tasks.pictures import classifier, solving, summary
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.about import summary_bytes_max
from p2ptrain.tasks.pictures.index import find_pictures
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights.blobs import MemoryBlobs

CLASSES, FEATURES = 5, 24


def draw(counts, seed, features=FEATURES):
    """Return features and labels. The classes lie around fixed centres, with correlated noise."""
    fixed, own = torch.Generator().manual_seed(0), torch.Generator().manual_seed(seed)
    centres = torch.randn(len(counts), features, generator=fixed)
    mixing = torch.randn(4, features, generator=fixed)
    labels = torch.arange(len(counts)).repeat_interleave(torch.tensor(counts))
    noise = torch.randn(len(labels), 4, generator=own) @ mixing
    return (3 + centres[labels] + noise + torch.randn(noise.shape, generator=own)).double(), labels


def summary_of(features, labels, classes=CLASSES):
    sums = summary.Sums(classes, features.shape[1])
    for batch in zip(features.split(50), labels.split(50), strict=True):
        sums.add(*batch)
    return sums.summary(3)


def solve(*summaries, classes=CLASSES, features=FEATURES):
    files = [one if isinstance(one, bytes) else one.encode() for one in summaries]
    by_id = {hash_blob(one): one for one in files}
    made_up = draw([8], 9, features)[0]
    return solving.solve(by_id, lambda blob: summary.decode(by_id[blob], classes, features), classes, made_up)


def right(solution, only=None):
    features, labels = draw([200] * CLASSES, 7)
    hits = (features.float() @ solution.weight.T + solution.bias).argmax(1) == labels
    return float(hits[labels == only].float().mean() if only is not None else hits.float().mean())


ANN, BOB, CEM = draw([90, 90, 20, 0, 0], 1), draw([0, 10, 80, 80, 0], 2), draw([20, 0, 0, 0, 12], 3)


@pytest.fixture(scope="module")
def honest():
    return [summary_of(*one) for one in (ANN, BOB, CEM)]


def test_whole_summaries_give_the_head_of_the_pooled_features(monkeypatch):
    monkeypatch.setattr(summary, "PICTURES_PER_DIRECTION", 1)
    found = solve(*(summary_of(*one) for one in (ANN, BOB, CEM)))
    features, labels = map(torch.cat, zip(ANN, BOB, CEM, strict=True))
    means = torch.stack([features[labels == one].mean(0) for one in range(CLASSES)])
    scatter = (features - means[labels]).T.cov(correction=0)
    inverse = (scatter / 2 + scatter.diag().mean() * torch.eye(FEATURES) / 2).inverse()
    away = features[:, None] - means
    expected = (-(away @ inverse * away).sum(2) / 2 / solving.TEMPERATURE).softmax(1)
    assert torch.allclose(
        (features.float() @ found.weight.T + found.bias).softmax(1), expected.float(), atol=1e-3
    )


def test_the_class_of_the_smallest_member_counts_like_any_other(honest):
    found = solve(*honest)
    assert (found.refused, [len(one.directions) for one in honest]) == ({}, [12, 10, 2])
    assert min(right(found), right(found, only=4)) > 0.9


def test_a_class_that_nobody_has_is_never_predicted(honest):
    found = solve(*honest[:2])
    odd = 100 * torch.randn(1000, FEATURES, generator=torch.Generator().manual_seed(0))
    assert (odd @ found.weight.T + found.bias).softmax(1)[:, 4].max() < 1e-6


def test_identical_pictures_give_a_finite_head():
    labels = torch.arange(2).repeat_interleave(5)
    features = torch.eye(FEATURES).double()[labels]
    found = solve(summary_of(features, labels))
    assert (features.float() @ found.weight.T + found.bias).argmax(1).tolist() == labels.tolist()


def changed(one, **fields):
    return one._replace(**{name: change(getattr(one, name)) for name, change in fields.items()})


LIES = {
    "cannot be read": [
        lambda one: b"",
        lambda one: one.encode()[:-1],
        lambda one: safetensors.torch.save({"means": one.means}),
    ],
    "another model": [
        lambda one: changed(one, means=lambda means: means[:, 1:]),
        lambda one: changed(one, counts=torch.Tensor.float),
    ],
    "classes that the model lacks": [
        lambda one: changed(one, labels=lambda labels: labels + 1),
        lambda one: changed(one, labels=lambda labels: labels - 1),
        lambda one: changed(one, labels=torch.zeros_like),
    ],
    "not finite": [lambda one: changed(one, directions=lambda directions: directions * math.nan)],
    "cannot be of any pictures": [
        lambda one: changed(one, rest=torch.neg),
        lambda one: changed(one, counts=torch.neg),
        lambda one: changed(one, directions=lambda directions: directions.repeat(40, 1)),
    ],
    "far too large": [
        lambda one: changed(one, means=lambda means: means * 30),
        lambda one: changed(one, rest=lambda rest: rest * 1e30),
        lambda one: changed(one, directions=lambda directions: directions * 1e30),
    ],
}


@pytest.mark.parametrize("others", [1, 2])
@pytest.mark.parametrize(("reason", "lie"), [(reason, lie) for reason, lies in LIES.items() for lie in lies])
def test_an_impossible_summary_is_refused_and_changes_nothing(honest, others, reason, lie):
    found = solve(*honest[:others], lie(honest[2]))
    (told,) = found.refused.values()
    assert reason in told
    assert torch.equal(found.weight, solve(*honest[:others]).weight)


def test_tiny_numbers_get_no_other_member_refused(honest):
    shrunk = dict.fromkeys(("means", "directions", "rest"), lambda one: one * 1e-9)
    assert solve(honest[0], changed(honest[1], **shrunk), changed(honest[2], **shrunk)).refused == {}


def test_a_boasted_count_weighs_no_more_than_a_large_member(honest):
    def claiming(count):
        return solve(*honest[:2], changed(honest[2], counts=lambda counts: torch.full_like(counts, count)))

    assert torch.equal(claiming(2**31 - 1).weight, claiming(360).weight)
    assert not torch.equal(claiming(360).weight, claiming(359).weight)


def test_a_thousand_classes_of_2048_features_fit_the_limit_and_are_solved():
    features, labels = draw([3] * 1000, 1, 2048)
    content = summary_of(features, labels, 1000).encode()
    found = solve(content, classes=1000, features=2048)
    unseen, wanted = draw([1] * 1000, 2, 2048)
    assert len(content) < min(9e6, summary_bytes_max(1000))
    assert ((unseen.float() @ found.weight.T + found.bias).argmax(1) == wanted).float().mean() > 0.99


# -- the task and the trainer --------------------------------------------------------------------------------


@pytest.fixture
def settings(tmp_path):
    folders.set_user_data(str(write_pictures(tmp_path / "photos", count=30)))
    swarm_files.use(tmp_path / "files")
    return {"model": str(write_resnet(tmp_path / "resnet")), "size": 32, "head": "auto", "batch_size": 8}


def engine_of(settings):
    summaries = MemoryBlobs()
    manifest = Manifest(name="photos", task="pictures", task_config=pictures_task.task.completed(settings))
    setup = Setup.of(with_traits(manifest), device="cpu")
    return Engine(setup, MemoryBlobs(), summaries=lambda: summaries), summaries


def summarised(engine, summaries):
    with summaries.open(engine.perform(effects.Summarise("s")).summary.blob) as content:
        return bytes(content)


def test_a_class_of_two_pictures_leaves_no_trace_in_the_summary_and_its_owner_is_told(
    settings, tmp_path, capsys
):
    settings["classes"] = "green"
    without = summarised(*engine_of(settings))
    assert "leaves out" not in capsys.readouterr().err
    write_pictures(tmp_path / "photos", ["green"], count=4)
    completed = pictures_task.task.completed({**settings, "classes": "blue\nred\ngreen"})
    with_it = safetensors.torch.load(summarised(*engine_of(completed)))
    assert "leaves out green" in capsys.readouterr().err
    assert all(
        torch.equal(with_it[name], one)
        for name, one in safetensors.torch.load(without).items()
        if name != "labels"
    )
    allowed = safetensors.torch.load(summarised(*engine_of(completed | {"class_min": 1})))
    assert sorted(allowed["counts"].tolist())[0] == 2


def test_a_halted_pass_goes_on_where_it_was(settings):
    engine, _ = engine_of(settings)
    whole = engine.perform(effects.Summarise("s"))
    assert engine.begin(effects.Summarise("s")) is None
    batches = math.ceil(whole.examples / 8)
    assert [engine.summarise() for _ in range(batches - 1)] == [None] * (batches - 1)
    assert (engine.halt_summary(), engine.is_summarising) == (inputs.LearnFailed("s", inputs.HALTED), False)
    engine.begin(effects.Summarise("s"))
    assert [engine.summarise(), engine.summarise()] == [None, whole]


def test_fine_tuning_begins_with_the_solved_head_and_leaves_it_alone(settings):
    engine, _ = engine_of(settings | {"lr": 0.003, "warmup": 0, "label_smoothing": 0.2})
    blob = engine.perform(effects.Summarise("s")).summary.blob
    assert engine.perform(effects.Solve("s", (blob,), SOLVED)) == inputs.Solved("s")
    assert engine.perform(effects.Evaluate("e", ("own", SOLVED))).accuracies == (1.0, 1.0)
    head = [one.clone() for one in classifier.layer_of(engine._trainer.net).parameters()]
    engine.perform(effects.Train(5, freezes_statistics=True))
    assert engine.perform(effects.Evaluate("e", ("own", SOLVED))).distances[1] > 0
    for before, after in zip(head, classifier.layer_of(engine._trainer.net).parameters(), strict=True):
        assert torch.allclose(before, after, rtol=1e-3)
    missing = engine.perform(effects.Solve("s", (hash_blob(b"gone"),), SOLVED))
    assert isinstance(missing, inputs.LearnFailed)


def test_the_stamp_changes_with_any_training_picture(settings, tmp_path):
    before = engine_of(settings)[0].ready().own_data
    assert engine_of(settings)[0].ready().own_data == before
    file = next(one for one, _, split in find_pictures(pictures_task.Config()) if split == "train")
    file.write_bytes(file.read_bytes() + b"\0")
    assert engine_of(settings)[0].ready().own_data != before


@pytest.mark.parametrize(
    ("name", "is_solvable"),
    [("test_vit", True), ("test_convnext", True), ("test_efficientnet", True), ("levit_128s", False)],
)
def test_only_a_model_that_ends_in_one_linear_layer_is_solved(name, is_solvable):
    net = require("timm").create_model(name, num_classes=3)
    assert classifier.is_solvable(net, torch.rand(2, *net.pretrained_cfg["input_size"])) is is_solvable


def test_a_founder_with_too_few_pictures_gets_a_trained_head_unless_it_insists(settings):
    assert pictures_task.task.completed(settings)["head"] == "solved"
    assert pictures_task.task.completed(settings | {"class_min": 100})["head"] == "trained"
    with pytest.raises(ConfigError, match="no class has 100"):
        pictures_task.task.completed(settings | {"class_min": 100, "head": "solved"})
