"""Importing weights from other programs' files, without running code."""

import argparse
import os
import warnings
import zipfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save, save_file
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.weights import importing
from p2ptrain.trainer.weights.importing import load_into, read


def net(seed: int = 0, inner: bool = False) -> nn.Module:
    torch.manual_seed(seed)
    made = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))
    return nn.ModuleDict({"inner": made}) if inner else made


def state(**changes: Tensor) -> dict[str, Tensor]:
    return dict(net(1).state_dict()) | changes


def equal(one: nn.Module, other: nn.Module) -> bool:
    pairs = zip(one.state_dict().values(), other.state_dict().values(), strict=True)
    return all(torch.equal(a, b) for a, b in pairs)


def prefixed(prefix: str) -> dict[str, Tensor]:
    return {prefix + name: value for name, value in state().items()}


@pytest.mark.parametrize(
    "content",
    [
        state(),
        {"state_dict": state(), "best_prec1": 91.7, "epoch": 200},
        {"model": state(), "optimizer": {"lr": 0.1}},
        {"net": prefixed("module."), "acc": 0.9},
        {"model_state_dict": prefixed("_orig_mod.module.")},
        {"state_dict": prefixed("model.")},
        {"checkpoint": 3, "model": {"state_dict": prefixed("anything.at.all.")}},
    ],
    ids=range(7),
)
@pytest.mark.parametrize("zipped", [True, False])
def test_nested_and_prefixed_checkpoints_load(content: Any, zipped: bool, tmp_path: Path) -> None:
    torch.save(content, tmp_path / "x.pt", _use_new_zipfile_serialization=zipped)
    own = net(0)
    load_into(read(tmp_path / "x.pt"), own)
    assert equal(own, net(1))


@pytest.mark.parametrize("prefix", ["", "module.", "net._orig_mod."])
def test_safetensors_with_and_without_a_prefix(prefix: str, tmp_path: Path) -> None:
    save_file(prefixed(prefix), tmp_path / "x.safetensors")
    own = net(0)
    load_into(read(tmp_path / "x.safetensors"), own)
    assert equal(own, net(1))


def test_a_prefix_that_only_the_model_has_is_added() -> None:
    own = net(0, inner=True)
    load_into(state(), own)
    assert equal(own, net(1, inner=True))


def test_counters_may_be_missing_and_float16_is_converted() -> None:
    own, other = net(0), net(1)
    found = {name: value for name, value in state().items() if "num_batches" not in name}
    load_into({name: value.half() for name, value in found.items()}, own)
    torch.testing.assert_close(own[2].weight, other[2].weight, rtol=1e-3, atol=1e-3)
    assert own[2].weight.dtype == torch.float32


def test_a_tied_tensor_needs_only_one_name() -> None:
    def tied(seed: int) -> nn.Module:
        torch.manual_seed(seed)
        made = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5, bias=False))
        made[1].weight = made[0].weight
        return made

    for kept in ("0.weight", "1.weight"):
        own = tied(0)
        load_into({kept: tied(1).state_dict()[kept]}, own)
        assert equal(own, tied(1))


def without(name: str) -> dict[str, Tensor]:
    return {other: value for other, value in state().items() if other != name}


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (without("2.weight"), "`2.weight` missing"),
        (without("1.running_var"), "`1.running_var` missing"),
        (state(extra=torch.zeros(1)), "`extra` unexpected"),
        ({"a.b": torch.zeros(1)}, "5 more missing, and `a.b`"),
        (state(**{"0.weight": torch.zeros(8, 5)}), "`0.weight` is (8, 5)"),
        (state(**{"0.bias": torch.full((8,), torch.nan)}), "not finite: `0.bias`"),
    ],
    ids=range(6),
)
def test_a_mismatch_is_named_and_changes_nothing(found: dict[str, Tensor], words: str) -> None:
    own = net(0)
    with pytest.raises(WeightsError) as caught:
        load_into(found, own)
    assert words in caught.value.message
    assert caught.value.hint
    assert equal(own, net(0))


class Code:
    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __reduce__(self) -> Any:
        return os.mkdir, (str(self.folder / "run"),)


@pytest.mark.parametrize("zipped", [True, False])
@pytest.mark.parametrize("wrapped", [True, False])
def test_code_in_a_checkpoint_is_refused_and_not_run(wrapped: bool, zipped: bool, tmp_path: Path) -> None:
    content = {"state_dict": state(), "x": Code(tmp_path)} if wrapped else Code(tmp_path)
    torch.save(content, tmp_path / "x.pt", _use_new_zipfile_serialization=zipped)
    with pytest.raises(WeightsError, match=r"code.*mkdir"):
        read(tmp_path / "x.pt")
    assert not (tmp_path / "run").exists()


def test_a_whole_model_is_code_too(tmp_path: Path) -> None:
    torch.save(net(), tmp_path / "x.pt")
    with pytest.raises(WeightsError, match="Sequential"):
        read(tmp_path / "x.pt")


@pytest.mark.parametrize("content", [{}, {"epoch": 3}, [1, 2], torch.zeros(3), {"state_dict": {"a": 1}}])
def test_a_checkpoint_without_weights_is_refused(content: Any, tmp_path: Path) -> None:
    torch.save(content, tmp_path / "x.pt")
    with pytest.raises(WeightsError, match="holds no weights"):
        read(tmp_path / "x.pt")


@pytest.mark.parametrize("content", [b"", b"hello", b"PK\3\4" + b"x" * 50, b"\x80\2", b"\xff" * 100])
def test_other_files_are_named(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(content)
    for path in (tmp_path / "x", tmp_path / "nowhere", tmp_path):
        with pytest.raises(WeightsError) as caught:
            read(path)
        assert str(path) in caught.value.message
        assert caught.value.hint


@pytest.mark.parametrize("name", ["zip.pt", "old.pt", "x.safetensors"])
def test_damaged_files_raise_nothing_else(name: str, tmp_path: Path) -> None:
    """A truncated or corrupted file yields either tensors or an error that names it."""
    path = tmp_path / name
    if name == "x.safetensors":
        save_file(state(), path)
    else:
        torch.save(state(), path, _use_new_zipfile_serialization=name == "zip.pt")
    whole = path.read_bytes()
    generator = torch.Generator().manual_seed(0)
    for number in range(80):
        content = bytearray(whole)
        places = torch.randint(len(whole), (1 + number % 5,), generator=generator).tolist()
        for place in places:
            content[place] ^= 1 + number
        path.write_bytes(content[: places[0]] if number % 3 == 0 else content)
        try:
            messages = "" if all(isinstance(value, Tensor) for value in read(path).values()) else "no tensor"
        except WeightsError as error:
            messages = error.message.removeprefix(str(path)) if str(path) in error.message else "no name"
        assert not messages.startswith("no "), number


NET = nn.Sequential(nn.Linear(2, 3))
STATE = NET.state_dict()


def loaded(path):
    net, messages = nn.Sequential(nn.Linear(2, 3)), []
    importing.load_into(importing.read(path, messages.append), net)
    assert torch.equal(net[0].weight, NET[0].weight)
    return messages


@pytest.mark.parametrize(
    "content",
    [
        AveragedModel(NET).state_dict(),
        {
            "model": STATE,
            "args": argparse.Namespace(out=Path("x")),
            "best": np.float64(1),
            "seen": np.ones(2),
        },
        {"generator": STATE, "loss": torch.tensor(0.5)},
        {name.replace(".", "._orig_mod."): value for name, value in STATE.items()},
    ],
)
def test_checkpoints_of_scripts(tmp_path, content):
    torch.save(content, tmp_path / "x.pt")
    assert loaded(tmp_path / "x.pt") == []


def test_a_second_set_is_named(tmp_path):
    torch.save(
        {"ema": {name: 2 * value for name, value in STATE.items()}, "state_dict": STATE}, tmp_path / "x"
    )
    assert "took `state_dict`, not `ema`" in loaded(tmp_path / "x")[0]


def test_shards_are_joined(tmp_path):
    first, second = (tmp_path / f"model-0000{n}-of-00002.safetensors" for n in (1, 2))
    save_file({"0.weight": STATE["0.weight"]}, first)
    with pytest.raises(WeightsError, match="one part of 2"):
        loaded(first)
    save_file({"0.bias": STATE["0.bias"]}, second)
    loaded(first)


def test_safetensors_may_begin_like_a_pickle(tmp_path):
    contents = (save(STATE, {"pad": "x" * n}) for n in range(256))
    (tmp_path / "x").write_bytes(next(one for one in contents if one[0] == 0x80))
    loaded(tmp_path / "x")


def test_other_file_types_are_identified(tmp_path):
    if hasattr(torch.jit, "trace"):
        with warnings.catch_warnings(action="ignore"):
            torch.jit.trace(NET, torch.zeros(2)).save(tmp_path / "1")
    else:  # this torch no longer writes such files, but people still have them
        with zipfile.ZipFile(tmp_path / "1", "w") as archive:
            archive.writestr("model/constants.pkl", b"")
    (tmp_path / "2").write_text("version https://git-lfs.github.com/spec/v1\n")
    (tmp_path / "3").write_text("\n<!DOCTYPE html>")
    np.savez(tmp_path / "4", a=np.ones(2))
    for name, words in {
        "1": "TorchScript",
        "2": "LFS pointer",
        "3": "web page",
        "4.npz": "zip archive",
    }.items():
        with pytest.raises(WeightsError, match=words):
            loaded(tmp_path / name)


def test_a_checkpoint_in_the_old_format_keeps_types_and_views_and_is_never_read_in_part(tmp_path):
    base = torch.arange(12.0).reshape(3, 4)
    kinds = torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int16, torch.uint8, torch.bool
    state = {"base": base, "view": base.t()[1:], "empty": torch.zeros(0)} | {
        str(one): base.to(one) for one in kinds
    }
    torch.save(state, file := tmp_path / "old.pt", _use_new_zipfile_serialization=False)
    torch.testing.assert_close(read(file), state, rtol=0, atol=0)
    content = file.read_bytes()
    for size in range(len(content) - 1, 10, -7):
        file.write_bytes(content[:size])
        with pytest.raises(WeightsError, match="damaged"):
            read(file)
