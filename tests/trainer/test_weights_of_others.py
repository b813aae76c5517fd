"""Weights as other programs save them are read, or refused for a reason that is true."""

import argparse
import warnings
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save, save_file
from torch import nn
from torch.optim.swa_utils import AveragedModel

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.weights import importing

NET = nn.Sequential(nn.Linear(2, 3))
STATE = NET.state_dict()


def loaded(path):
    net, said = nn.Sequential(nn.Linear(2, 3)), []
    importing.load_into(importing.read(path, said.append), net)
    assert torch.equal(net[0].weight, NET[0].weight)
    return said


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


def test_other_kinds_are_called_by_their_names(tmp_path):
    with warnings.catch_warnings(action="ignore"):
        torch.jit.trace(NET, torch.zeros(2)).save(tmp_path / "1")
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
