"""Photos as phones save them, pretrained models as their configs describe them, and the cache of features."""

import io
import json
import shutil
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from PIL import Image

from lab.own_files import own_cache, write_pictures  # noqa: F401
from p2ptrain.data.loaders import images, phones
from p2ptrain.data.loaders.images import load_picture
from p2ptrain.data.sources import limits
from p2ptrain.migrations.exports import edition_of_pictures
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.tasks.pictures import classifier
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.classes import near_name
from p2ptrain.tasks.pictures.config import Preprocessing, side_of
from p2ptrain.tasks.pictures.cutting import Cut
from p2ptrain.tasks.pictures.index import find_pictures
from p2ptrain.tasks.pictures.reading import load_square
from p2ptrain.trainer import export_files, swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build

HEIC = Path(__file__).with_name("sideways.heic")
"""What `write_photo` writes in the other formats."""


@pytest.fixture
def photos(tmp_path):
    folders.set_user_data(str(write_pictures(tmp_path / "photos")))
    swarm_files.use(tmp_path / "files")
    return tmp_path / "photos"


def write_photo(file):
    """Write 96 by 64 pixels that show red above blue, once they are turned upright."""
    if file.suffix == ".heic":
        return Path(shutil.copy(HEIC, file))
    picture, exif = Image.new("RGB", (96, 64), "red"), Image.Exif()
    picture.paste("blue", (48, 0, 96, 64))
    exif[0x112] = 6
    exif.get_ifd(0x8769)[0x9003] = "2024:05:01 12:00:00"
    picture.save(file, exif=exif.tobytes())
    return file


@pytest.mark.parametrize("side", [4, 64])
@pytest.mark.parametrize("suffix", [".jpg", ".heic", ".avif"])
def test_a_phones_photo_is_read_upright_and_with_its_time(tmp_path, suffix, side):
    file = write_photo(tmp_path / f"photo{suffix}")
    pixels = np.asarray(load_picture(file, side)).astype(int)
    assert pixels.shape == ((12, 8, 3) if side == 4 else (96, 64, 3))
    assert np.abs(pixels[[0, -1], 3] - [[255, 0, 0], [0, 0, 255]]).max() < 20
    assert images.time_of(io.BytesIO(file.read_bytes())) == 1714564800


@pytest.mark.parametrize("suffix", [".heic", ".avif"])
def test_a_photo_may_have_twice_the_usual_pixels_and_no_more(tmp_path, monkeypatch, suffix):
    file = write_photo(tmp_path / f"photo{suffix}")
    monkeypatch.setattr(limits, "PIXELS_MAX", 96 * 32)
    assert load_picture(file, 4).size == (8, 12)
    monkeypatch.setattr(limits, "PIXELS_MAX", 96 * 32 - 1)
    with pytest.raises(ConfigError, match="too many pixels"):
        load_picture(file, 4)


@pytest.mark.parametrize("suffix", [".heic", ".avif"])
def test_a_photo_that_is_cut_short_is_named(tmp_path, suffix):
    file = write_photo(tmp_path / f"photo{suffix}")
    whole = file.read_bytes()
    for length in (16, len(whole) // 2, len(whole) - 20):
        file.write_bytes(whole[:length])
        with pytest.raises(ConfigError, match=rf"photo\{suffix} cannot be read"):
            load_picture(file, 64)


@pytest.mark.parametrize(("version", "is_safe"), [("1.23.3", False), ("1.9.9", False), ("1.23.10", True)])
def test_a_decoder_with_a_known_hole_gets_no_picture(monkeypatch, version, is_safe):
    monkeypatch.setattr("pillow_heif.libheif_version", lambda: version)
    monkeypatch.setattr(phones, "_has_heif", phones._has_heif.__wrapped__)
    with nullcontext() if is_safe else pytest.raises(ConfigError, match="unsafe"):
        assert load_picture(HEIC, 64).size == (64, 96)


@pytest.mark.parametrize(("settings", "read"), [({}, 3), ({"edition": 1}, 0), ({"schema": "of 0.5.0"}, 0)])
def test_only_a_new_swarm_trains_on_the_photos_of_phones(photos, monkeypatch, capsys, settings, read):
    monkeypatch.setattr(limits, "PIXELS_MAX", 4000)
    names = {write_photo(photos / "red" / f"phone{suffix}").name for suffix in (".jpg", ".heic", ".avif")}
    assert sum(file.name in names for file, *_ in find_pictures(pictures_task.Config(**settings))) == read
    assert ("left out 3 files" in capsys.readouterr().err) == (not read)


def noise(width, height):
    patches = np.random.default_rng(width).integers(256, size=(9, 9, 3), dtype=np.uint8)
    return Image.fromarray(patches).resize((width, height))


@pytest.mark.parametrize("crop_pct", [0.875, 0.95, 1.0, 1.15])
@pytest.mark.parametrize("mode", ["center", "squash", "border"])
def test_pictures_are_cut_as_timm_cuts_them(mode, crop_pct):
    for at, shape in enumerate([(97, 64), (64, 97), (20, 31), (50, 50), (51, 50), (300, 41)]):
        stated = {"crop_pct": crop_pct, "crop_mode": mode, "interpolation": ("bicubic", "bilinear")[at % 2]}
        schema, size = Preprocessing(**stated), 32 + at
        theirs = require("timm.data").create_transform(size, mean=schema.mean, normalize=False, **stated)
        side = max(size, int(size / crop_pct))
        edge = round((side - size) / 2)
        ours = np.asarray(Cut(schema, size).square(noise(*shape), side))[
            edge : edge + size, edge : edge + size
        ]
        assert np.abs(ours.astype(int) - theirs(noise(*shape)).permute(1, 2, 0).numpy()).max() <= 2


def write_model(folder, name, arguments=None, **stated):
    torch.manual_seed(0)
    net = require("timm").create_model(name, **arguments or {})
    net.pretrained_cfg |= stated
    folder.mkdir()
    export_files.write_weights(net.state_dict(), folder)
    export_files.write_timm_config(net, folder, arguments=arguments)
    return str(folder)


def loaded_by_timm(folder, **options):
    """`pretrained=True` would give the file to `torch.load`, which in torch 2.10 cannot read it."""
    overlay = {"file": str(folder / "model.safetensors"), "source": ""}
    create = require("timm").create_model
    return create(f"local-dir:{folder}", pretrained=True, pretrained_cfg_overlay=overlay, **options).eval()


def model_of(**settings):
    completed = pictures_task.task.completed({"size": 48, "freeze": True, "head": "auto"} | settings)
    return build(Setup(task="pictures", task_config=completed, device="cpu"))


def summarise(model):
    reading = model.task.head(model.cfg).summarise(model.net)
    while True:
        try:
            next(reading)
        except StopIteration as end:
            return end.value[0]


@pytest.mark.parametrize(
    ("name", "arguments", "stated"),
    [
        ("test_vit", None, {}),
        ("test_vit", {"depth": 2, "num_classes": 0, "img_size": 64}, {"crop_mode": "border"}),
        ("test_resnet", {"act_layer": "gelu"}, {"crop_mode": "squash", "interpolation": "bilinear"}),
    ],
)
def test_an_export_has_the_bases_features_and_predicts_as_try_does(photos, tmp_path, name, arguments, stated):
    timm, out = require("timm"), tmp_path / "out"
    model = model_of(model=write_model(tmp_path / "base", name, arguments, **stated))
    content = summarise(model)
    model.task.head(model.cfg).solve(model.net, ["own"], lambda _: content)
    out.mkdir()
    model.export("timm", out)
    sized = {"img_size": 48} if "vit" in name else {}
    base = loaded_by_timm(tmp_path / "base", **sized)
    exported = timm.create_model(f"local-dir:{out}", checkpoint_path=f"{out}/model.safetensors").eval()
    noise(131, 77).save(file := tmp_path / "new.png")
    pixels = timm.data.create_transform(**timm.data.resolve_data_config(model=exported))(Image.open(file))[
        None
    ]
    assert torch.allclose(base.forward_features(pixels), exported.forward_features(pixels), atol=1e-5)
    share, best = exported(pixels).detach().softmax(1)[0].max(0)
    assert list(model.predict(file))[1][1:3] == [model.cfg.names[best], pytest.approx(float(share), abs=2e-3)]
    model.save(tmp_path / "saved")
    files = out / "model.safetensors", tmp_path / "saved", tmp_path / "base" / "model.safetensors"
    assert list(map(edition_of_pictures, files)) == [2, 2, 1]


@pytest.mark.parametrize("name", ["checkpoint_path", "pretrained_cfg_overlay", "pretrained_strict"])
def test_model_args_cannot_steer_the_loader(photos, tmp_path, name):
    base = write_model(tmp_path / "base", "test_resnet")
    config = json.loads(Path(base, "config.json").read_text("utf-8"))
    Path(base, "config.json").write_text(json.dumps(config | {"model_args": {name: "x"}}), "utf-8")
    with pytest.raises(ManifestError, match=name):
        model_of(model=base)


def test_the_first_edition_keeps_its_summaries_and_refuses_what_it_cannot_follow(photos, tmp_path):
    plain = write_model(tmp_path / "plain", "test_resnet", crop_mode="squash")
    old, new = (set(safetensors.torch.load(summarise(model_of(model=plain, edition=at)))) for at in (1, 2))
    assert (old, new - old) == (
        {"labels", "counts", "means", "directions", "rest"},
        {"losses", "likeness", "tried"},
    )
    with pytest.raises(ConfigError, match="model_args"):
        model_of(model=write_model(tmp_path / "gelu", "test_resnet", {"act_layer": "gelu"}), edition=1)
    with pytest.raises(ManifestError, match="48 pixels"):
        model_of(model=write_model(tmp_path / "vit", "test_vit"), edition=1)


def test_a_picture_passes_the_model_again_only_if_either_has_changed(photos, tmp_path):
    model, passed = model_of(model=write_model(tmp_path / "base", "test_resnet")), []
    model.net.register_forward_pre_hook(lambda _, inputs: passed.append(len(inputs[0])))

    def passes():
        passed.clear()
        return summarise(model), sum(passed)

    first, count = passes()
    assert passes() == (first, 0)
    file = next(one for one, _, split in find_pictures(model.cfg) if split == "train")
    file.write_bytes(file.read_bytes() + b"\0")
    with torch.no_grad():
        classifier.layer_of(model.net).weight += 1
        assert passes()[1] == 1
        next(model.net.parameters()).mul_(2)
    assert passes()[1] == count


@pytest.mark.parametrize(
    ("name", "near"),
    [
        ("plastics", "plastic"),
        ("Boxes", "box"),
        ("cafe", "café"),
        ("tin_cans", "Tin can"),
        ("car", None),
        ("kind 2", None),
        ("🦉", None),
    ],
)
def test_another_spelling_of_a_class_is_recognised(name, near):
    assert near_name(name, ["plastic", "box", "café", "Tin can", "cat", "kind 1", "🐈"]) == near


def test_a_large_photo_is_decoded_once_for_its_thumbnail_and_its_square(tmp_path, monkeypatch):
    rng, opened, decodes = np.random.default_rng(0), images._as_displayed, []
    for at in range(12):
        (folder := tmp_path / "photos" / "ab"[at % 2]).mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(0, 256, (60, 80, 3), np.uint8)).save(folder / f"{at}.png")
    folders.set_user_data(str(tmp_path / "photos"))
    swarm_files.use(tmp_path / "files")
    monkeypatch.setattr(images, "_as_displayed", lambda *given: decodes.append(1) or opened(*given))
    cfg = pictures_task.task.configure({"size": 16})
    examples = pictures_task.data(cfg, "all")
    first = [examples[at][0] for at in range(12)]
    assert len(decodes) == 12
    squares = [load_square(file, side_of(cfg)) for file, *_ in find_pictures(cfg)]
    assert len(decodes) == 24
    assert all(map(torch.equal, first, squares, strict=True))
