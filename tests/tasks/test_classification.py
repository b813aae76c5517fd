"""Preprocessing, augmentation and prediction in the image classification tasks."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.nn.functional import cross_entropy, pad

from p2ptrain.models import classification as pictures
from p2ptrain.models import images as models
from p2ptrain.models.classification import ImageConfig, ImageSpec, load_image
from p2ptrain.protocol.effects import Evaluate, Split, Train
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks import cifar10, cifar100, digits, fashion
from p2ptrain.trainer.data.loader import load
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.losses import classification, smoothed
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.weights import importing
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from tests.tasks.conftest import SHARED

SPEC = ImageSpec(16, 5, lambda: "abcde", mean=(0.5, 0.4, 0.3), deviation=(0.25, 0.2, 0.1))


def batch(count=64, spec=SPEC):
    images = torch.randint(1, 256, (count, spec.channels, spec.size, spec.size), dtype=torch.uint8)
    return images, torch.randint(spec.classes, (count,))


def train(task, steps, **config):
    engine = Engine(Setup(task=task, task_config=config, steps=steps), MemoryBlobs())
    return engine, engine.perform(Train(steps))


def test_greyscale_batches_suit_models_that_flatten_with_view():
    images = pictures.normalised(torch.ones(2, 1, 8, 8), replace(SPEC, mean=(0.5,), deviation=(1.0,)))
    assert torch.nn.Conv2d(1, 2, 3)(images).view(2, -1).shape == (2, 72)


def test_images_are_normalised():
    images, labels = batch()
    prepared, same = pictures.prepare(ImageConfig(), SPEC, (images, labels), True)
    assert same is labels
    assert prepared.dtype == torch.float32
    assert torch.allclose(prepared[:, 1], (images[:, 1].double() / 255 - 0.4).float() / 0.2)
    assert torch.equal(
        pictures.normalised(images, replace(SPEC, white=16, mean=(0.0,), deviation=(1.0,))), images / 16
    )


def test_random_shift_reaches_every_offset():
    torch.manual_seed(0)
    images, _ = batch(300)
    padded = pad(images, (2, 2, 2, 2))
    offsets = set()
    for one, whole in zip(pictures.random_shift(images, 2), padded, strict=True):
        fits = [
            (down, right)
            for down in range(5)
            for right in range(5)
            if torch.equal(one, whole[:, down : down + 16, right : right + 16])
        ]
        assert len(fits) == 1
        offsets.update(fits)
    assert len(offsets) == 25


def test_random_flip_mirrors_half_the_images():
    torch.manual_seed(0)
    images, _ = batch(200)
    results = pictures.random_flip(images)
    flipped = [torch.equal(a, b.flip(2)) for a, b in zip(results, images, strict=True)]
    kept = [torch.equal(a, b) for a, b in zip(results, images, strict=True)]
    assert sum(flipped) + sum(kept) == 200
    assert 60 < sum(flipped) < 140


def test_augmentation_applies_only_in_training():
    cfg = ImageConfig(augment=True, label_smoothing=0.2)
    images, labels = batch()
    plain = pictures.normalised(images, SPEC)
    prepared, classes = pictures.prepare(cfg, SPEC, (images, labels), False)
    assert torch.equal(prepared, plain)
    assert torch.equal(classes, labels)
    prepared, shares = pictures.prepare(cfg, SPEC, (images, labels), True)
    assert not torch.equal(prepared, plain)
    assert torch.allclose(shares.sum(1), torch.ones(64))
    assert torch.allclose(shares[torch.arange(64), labels], torch.tensor(0.84))
    torch.manual_seed(3)
    once = pictures.prepare(cfg, SPEC, (images, labels), True)
    torch.manual_seed(3)
    again = pictures.prepare(cfg, SPEC, (images, labels), True)
    assert all(map(torch.equal, once, again, strict=True))


def test_digits_are_not_flipped(monkeypatch):
    monkeypatch.setattr(pictures, "random_flip", lambda images: pytest.fail("mirrored"))
    pictures.prepare(ImageConfig(augment=True), replace(SPEC, flips=False), batch(), True)
    assert not digits.SPEC.flips


def test_labels_may_be_indices_or_probabilities():
    scores = torch.randn(6, 5)
    net = nn.Identity()
    labels = torch.tensor([0, 1, 2, 3, 4, 0])
    losses, metrics = classification(net, (scores, labels))
    smooth, others = classification(net, (scores, smoothed(labels, 5, 0.1)))
    assert torch.allclose(smooth, cross_entropy(scores, labels, label_smoothing=0.1, reduction="none"))
    assert torch.equal(metrics["accuracy"], others["accuracy"])
    assert losses.shape == smooth.shape == (6,)


def test_evaluation_uses_no_smoothing_or_augmentation():
    engine, trained = train("digits", 400, label_smoothing=0.3, augment=True)
    seen = engine.perform(Evaluate("t", (OWN,), Split.TEST))
    assert seen.accuracies[0] > 0.8
    assert seen.losses[0] < trained.loss - 0.2  # smooth labels alone leave a loss of 0.8


@pytest.mark.parametrize("model", ["cnn3", "mlp", "resnet20"])
def test_a_task_takes_other_models(model):
    _, trained = train("fashion", 2, model=model, width=8, dropout=0.1)
    assert 1 < trained.loss < 8


def test_a_misspelt_model_gets_a_suggestion():
    with pytest.raises(ManifestError, match="did you mean `resnet20`"):
        train("fashion", 1, model="resnet2O")


def test_images_are_stored_as_bytes():
    for task, shape in ((fashion.task, (1, 28, 28)), (digits.task, (1, 8, 8))):
        images, labels = load(task, task.config(), "test").tensors
        assert (images.dtype, images.shape[1:], labels.dtype) == (torch.uint8, shape, torch.int64)


@pytest.fixture(scope="module")
def reader():
    """A model trained on digits."""
    cfg = digits.Config()
    torch.manual_seed(0)
    net = digits.task.model(cfg)
    optimizer = torch.optim.Adam(net.parameters(), lr=1e-2)
    tensors = load(digits.task, cfg, "train").tensors
    for _ in range(100):
        optimizer.zero_grad()
        classification(net, digits.task.prepare(cfg, tensors, True))[0].mean().backward()
        optimizer.step()
    return net, cfg


def test_an_image_file_is_classified(reader, tmp_path):
    net, cfg = reader
    images, labels = load(digits.task, cfg, "test").tensors
    right = 0
    for number in range(10):
        small = Image.fromarray((images[number, 0].numpy() * 15).astype(np.uint8))
        small.resize((80, 80), Image.Resampling.BOX).convert("RGB").save(tmp_path / "digit.png")
        first, *others = digits.task.sample(net, cfg, str(tmp_path / "digit.png")).splitlines()
        assert len(others) == 2
        right += first.split()[-1] == str(labels[number].item())
    assert right >= 8
    assert net.training


def test_an_invalid_image_is_reported(reader, tmp_path):
    net, cfg = reader
    with pytest.raises(ConfigError, match=r"nothing\.png is missing"):
        digits.task.sample(net, cfg, str(tmp_path / "nothing.png"))
    (tmp_path / "text.png").write_text("not a picture")
    with pytest.raises(ConfigError, match="JPEG"):
        digits.task.sample(net, cfg, str(tmp_path / "text.png"))


def test_an_image_is_centre_cropped(tmp_path):
    high = np.zeros((30, 10), np.uint8)
    high[10:20] = 255
    for pixels in (high, high.T):
        Image.fromarray(pixels).save(tmp_path / "one.png")
        assert load_image(str(tmp_path / "one.png"), 10, 3).tolist() == [[[255] * 10] * 10] * 3
        assert load_image(str(tmp_path / "one.png"), 5, 1, 16).tolist() == [[[16] * 5] * 5]


@pytest.mark.skipif(not SHARED.is_dir(), reason="the real data sets are missing")
@pytest.mark.parametrize(
    ("count", "expected"), [(500, 455), pytest.param(2000, 1833, marks=pytest.mark.thorough)]
)
def test_the_published_resnet20_reaches_its_accuracy(tmp_path, monkeypatch, count, expected):
    """On all 10,000 test images it gets 9,173 right, as published."""
    sheet = np.asarray(Image.open(SHARED / "cifar10" / "test_batch.webp").convert("RGB"))
    pixels = sheet.reshape(100, 32, 100, 32, 3).transpose(0, 2, 4, 1, 3).reshape(10_000, 3072)
    labels = np.fromfile(SHARED / "cifar10" / "labels.u8", np.uint8)[50_000:]
    for number in range(1, 6):
        (tmp_path / f"data_batch_{number}.bin").write_bytes(b"not used")
    (tmp_path / "test_batch.bin").write_bytes(np.concatenate([labels[:, None], pixels], 1).tobytes())
    monkeypatch.setenv("P2PTRAIN_DATA", str(tmp_path))
    cfg = cifar10.task.configure({"model": "resnet20"})
    net = cifar10.task.model(cfg)
    importing.load_into(importing.read(SHARED / "weights" / "resnet20-12fca82f.th"), net)
    net.eval()
    examples = cifar10.task.data(cfg, "test")
    right = 0
    with torch.no_grad():
        for start in range(0, count, 50):
            prepared = cifar10.task.prepare(cfg, examples[start : start + 50], False)
            right += int(classification(net, prepared)[1]["accuracy"].sum())
    assert abs(right - expected) <= 2  # rounding differs between computers


def test_published_weights_fill_all_but_the_last_layer(shared, monkeypatch):
    monkeypatch.setenv("P2PTRAIN_DATA", str(shared("weights").parent))
    for task, classes in ((cifar10.task, 10), (cifar100.task, 100)):
        cfg = task.configure({"model": "resnet20", "pretrained": True})
        published = models.build("resnet20", in_channels=3, size=32, classes=10)
        importing.load_into(importing.read(shared("weights") / "resnet20-12fca82f.th"), published)
        torch.manual_seed(3)
        net = task.model(cfg).state_dict()
        torch.manual_seed(3)
        drawn = task.model(task.configure({"model": "resnet20"})).state_dict()
        for name, value in published.state_dict().items():
            last = name.startswith("linear.")
            assert torch.equal(net[name], drawn[name] if last else value), name
        assert net["linear.weight"].shape == (classes, 64)


def test_published_weights_need_the_default_resnet20(shared, monkeypatch):
    monkeypatch.setenv("P2PTRAIN_DATA", str(shared("weights").parent))
    for settings in ({"model": "cnn3"}, {"model": "resnet20", "width": 8}):
        with pytest.raises(ManifestError, match="--set model=resnet20"):
            cifar10.task.model(cifar10.task.configure({"pretrained": True, **settings}))


def test_missing_published_weights_are_reported():
    with pytest.raises(ConfigError, match="the published weights of ResNet-20"):
        cifar10.task.model(cifar10.task.configure({"model": "resnet20", "pretrained": True}))
