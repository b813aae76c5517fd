"""The built-in models: parameter counts, a training step, and invalid settings."""

import sys

import pytest
import torch
from torch.nn.functional import cross_entropy

from lab.trainer.sizes import CIFAR, imagenet, step
from p2ptrain.models import images as models
from p2ptrain.models.gpt import Gpt, drawn
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.limits import BLOB_BYTES_MAX
from p2ptrain.trainer.weights.packing import blob_bytes, header
from p2ptrain.trainer.weights.vector import Vector
from tests.helpers import first_of

COUNTS = {
    "resnet20": (269_722, 334_072),
    "cnn3": (113_738, 2_142_248),
    "mlp": (197_322, 9_698_856),
    "vgg16": (14_728_266, 138_357_544),
    "vgg19": (20_040_522, 143_667_240),
    "resnet50": (23_520_842, 25_557_032),
    "resnet152": (58_156_618, 60_192_808),
    "inceptionv4": (41_158_186, 42_679_816),
    "mobilenetv3": (4_213_562, 5_481_752),
}
"""Parameters with ten classes at 32 pixels, and with 1000 at 224, or 299 for Inception, as published."""

ZOO = ("vgg16", "vgg19", "resnet50", "resnet152", "inceptionv4", "mobilenetv3")


@pytest.fixture(autouse=True)
def zoo(request):
    name = request.node.callspec.params.get("name") if hasattr(request.node, "callspec") else None
    if name in ZOO:
        pytest.importorskip("pytorchcv", reason="the extra `zoo` is not installed")


def hollow(name, size, classes):
    """Build a large model for checking shapes: it is not initialised, and its features get empty batches."""
    with torch.device("meta"):
        net = models.build(name, in_channels=1, size=size, classes=classes)
    features = net[0] if isinstance(net, torch.nn.Sequential) else net.features
    features.register_forward_pre_hook(lambda _, images: images[0][:0])
    features.register_forward_hook(lambda _, __, maps: maps.new_zeros(1, *maps.shape[1:]))
    return net.to_empty(device="cpu").eval()


@pytest.mark.parametrize("name", COUNTS)
def test_a_model_has_the_published_number_of_parameters_and_fits_into_a_blob(name):
    for (size, classes), expected in zip((CIFAR, imagenet(name)), COUNTS[name], strict=True):
        with torch.device("meta"):
            net = models.build(name, in_channels=3, size=size, classes=classes)
            spec = Vector(net).spec
        assert spec.trainable == sum(one.numel() for one in net.parameters()) == expected
        assert len(header(spec, "f32")) < 128 * 1024
        assert blob_bytes(spec, "f32") < BLOB_BYTES_MAX / 16


LARGEST = ("vgg19", "resnet50", "resnet152", "inceptionv4")


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.thorough) if name in LARGEST else name for name in COUNTS],
)
def test_a_model_takes_a_step_at_cifar_size(name, monkeypatch):
    if name.startswith("vgg"):  # the small variant discards this classifier of 120 million parameters
        monkeypatch.setattr("pytorchcv.models.vgg.VGGOutputBlock", torch.nn.Identity)
    seen = step(name, *CIFAR)
    assert seen.trainable == COUNTS[name][0]
    assert 1 < seen.loss < 8
    assert seen.gradient > 0


@pytest.mark.parametrize("name", ["cnn2", "cnn3", "mlp", "resnet20"])
@pytest.mark.parametrize(("channels", "size"), [(1, 8), (1, 28), (3, 33), (3, 65)])
def test_small_models_accept_any_image_size(name, channels, size):
    net = models.build(name, in_channels=channels, size=size, classes=7)
    assert net(torch.randn(2, channels, size, size)).shape == (2, 7)


@pytest.mark.parametrize(("name", "side"), [("resnet50", 4), ("inceptionv4", 3), ("mobilenetv3", 4)])
def test_small_images_are_downsampled_less(name, side):
    net, seen = hollow(name, 32, 10), []
    net.features.final_pool.register_forward_hook(lambda _, inputs, out: seen.append(inputs[0].shape))
    net(torch.empty(1, 1, 32, 32))
    assert seen[0][2:] == (side, side)


@pytest.mark.parametrize("name", ["mobilenetv3", "resnet50"])
def test_large_models_accept_other_image_sizes(name):
    assert hollow(name, 96, 7)(torch.randn(1, 1, 96, 96)).shape == (1, 7)


@pytest.mark.parametrize(
    "name", first_of(["cnn2", "cnn3", "mlp", "resnet20", "vgg16", "mobilenetv3", "inceptionv4"], 6)
)
def test_the_minimum_image_size_is_enforced(name):
    least = models.PIXELS_MIN.get(name, 1)
    for size in (least, 74, 75) if name == "inceptionv4" else (least,):
        net = (
            hollow(name, size, 2) if name in ZOO else models.build(name, in_channels=1, size=size, classes=2)
        )
        assert net.eval()(torch.zeros(1, 1, size, size)).shape == (1, 2)
    if least > 1:
        with pytest.raises(RuntimeError, match=r"too small|greater than"):
            (hollow(name, least, 2) if name in ZOO else net)(torch.zeros(1, 1, least - 1, least - 1))
        with pytest.raises(ManifestError, match=f"{least} pixels"):
            models.build(name, in_channels=1, size=least - 1, classes=2)


def test_unknown_models_and_settings_are_reported():
    with pytest.raises(ManifestError, match="did you mean `resnet20`"):
        models.build("resnet21", in_channels=3, size=32, classes=10)
    with pytest.raises(ManifestError, match=r"`heads`\n.*width, dropout"):
        models.build("cnn3", in_channels=3, size=32, classes=10, heads=2)
    with pytest.raises(ManifestError, match="3 heads"):
        Gpt(32, 10, width=128, layers=1, heads=3, dropout=0.0)
    with pytest.raises(ManifestError, match="no model `gpt`"):  # it cannot read images
        models.build("gpt", in_channels=3, size=32, classes=10)


def test_a_missing_extra_is_reported(monkeypatch):
    monkeypatch.setitem(sys.modules, "pytorchcv.models.vgg", None)
    with pytest.raises(ConfigError, match=r"extra `zoo`.*\nadd the extra `zoo`: .*install"):
        models.build("vgg16", in_channels=3, size=32, classes=10)


def test_the_gpt_is_causal_and_ties_its_embeddings():
    torch.manual_seed(0)
    net = Gpt(8, 11, width=16, layers=2, heads=2, dropout=0.0)
    net.eval()
    tokens = torch.randint(11, (1, 8))
    later = tokens.clone()
    later[0, 5] = (later[0, 5] + 1) % 11
    scores, others = net(tokens), net(later)
    assert torch.equal(scores[0, :5], others[0, :5])
    assert not torch.equal(scores[0, 5], others[0, 5])
    vector = Vector(net)
    assert [entry.name for entry in vector.spec.entries].count("tokens.weight") == 1
    assert "scores.weight" not in [entry.name for entry in vector.spec.entries]


def test_the_gpt_learns_and_generates_a_sequence():
    torch.manual_seed(0)
    net = Gpt(12, 5, width=16, layers=1, heads=2, dropout=0.0)
    song = torch.tensor([0, 1, 2, 3, 4] * 5)
    optimizer = torch.optim.Adam(net.parameters(), lr=1e-2)
    for _ in range(150):
        begin = int(torch.randint(12, ()))
        part = song[None, begin : begin + 13]
        loss = cross_entropy(net(part[:, :-1]).flatten(0, 1), part[:, 1:].flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    net.eval()
    assert list(drawn(net, [0, 1, 2], 12, 20, temperature=0.01)) == song.tolist()[3:23]
