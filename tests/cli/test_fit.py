"""The plan and `join` know what fits a GPU."""

import json
import re
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from lab.hollow.shapes import config_json
from lab.own_files import own_cache, write_story  # noqa: F401
from lab.tasks.language_models import save_model
from p2ptrain.home.config import Config, LimitSettings
from p2ptrain.models.gpt import SIZES
from p2ptrain.operations.plans import fit
from p2ptrain.planning.footprint import of_gpt
from p2ptrain.planning.hardware import named_card
from p2ptrain.planning.needs import Needs, needs_of
from p2ptrain.protocol.limits import GIB, MIB
from tests.cli.plans import DOZEN

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

GB = 10**9


def test_a_group_gets_a_context_of_1024_and_is_told_the_memory(home):
    for words in (("--people=12",), ("--people=3", "--hours=90m", "--days=3")):
        printed = home.call("advise", "text", "-v", *words).out
        assert "--set context=1024" in printed
        assert re.search(r"memory +at least [\d.]+ [GM]B on a GPU, and about [\d.]+ GB of RAM", printed)


def test_the_plans_time_counts_micro_batches():
    small, model = named_card("RTX 4060"), of_gpt(SIZES["40m"]._replace(context=512))
    large = replace(small, memory_bytes=80 * GIB)
    tight = replace(small, usable_bytes=model.gpu_bytes(replace(small.layout(model, 1), micro_batch=1)))
    assert (large.layout(model, 16).micro_batch, tight.layout(model, 16).micro_batch) == (16, 1)
    assert tight.gradient_s(model, 16) > 1.1 * large.gradient_s(model, 16)


@pytest.mark.parametrize(
    ("shape", "settings", "remedy"),
    [("Qwen3-1.7B", (), "--set lora=16"), ("Qwen3-8B", ("--set=lora=16", "--set=bits=16"), "--set bits=4")],
)
def test_a_pretrained_model_that_does_not_fit_gets_no_plan(home, tmp_path, shape, settings, remedy):
    """Its weights are never read: they do not match this config."""
    save_model(tmp_path / "model")
    (tmp_path / "model" / "config.json").write_text(json.dumps(config_json(shape)))
    data = "--data", write_story(tmp_path / "a.txt"), "--share-data"
    refused = home.call(
        "advise", "text", *data, "--people=12", f"--set=model={tmp_path / 'model'}", *settings
    )
    assert refused.code == 2
    assert re.search(r"needs [\d.]+ GB of GPU memory, and the RTX 4060 can spare 6.4\d* GB", refused.err)
    assert remedy in refused.err


@pytest.mark.parametrize(
    ("gpu_mib", "ram_gb", "limits", "found"),
    [
        (8187, 16, {}, []),
        (4096, 16, {}, ["this RTX can spare"]),
        (8187, 16, {"gpu_memory": 3 * GB}, ["limits.gpu_memory allows 3"]),
        (8187, 8, {}, ["of RAM, and this computer can spare 6"]),
        (0, 12, {}, ["about 11.2 GB of RAM"]),
        (0, 64, {"memory": 4 * GB}, ["limits.memory allows 4"]),
    ],
)
def test_join_names_the_memory_that_is_too_small(monkeypatch, gpu_mib, ram_gb, limits, found):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=ram_gb * GB, available=GB))
    monkeypatch.setattr(fit, "has_windows_driver", lambda: True)
    gpus = [SimpleNamespace(name="RTX", total_bytes=gpu_mib * MIB)] * bool(gpu_mib)
    needs = Needs(gpu=4_200_000_000, ram=7 * GB, ram_alone=11_200_000_000)
    said = fit.compare(needs, gpus, Config(limits=LimitSettings(**limits)))
    assert len(said) == len(found)
    assert all(part in one for part, one in zip(found, said, strict=True))


def test_the_plan_of_an_earlier_release_gets_an_estimate():
    assert DOZEN.plan.gpu_bytes_min == 0
    assert needs_of(DOZEN).gpu > 8 * DOZEN.plan.parameters


def test_a_computer_that_is_too_small_joins_but_downloads_nothing(homes, monkeypatch):
    founder, guest = homes("founder"), homes("guest")
    founder.found()
    founder.start("bootstrap")
    monkeypatch.setattr(fit, "needs_of", lambda _: Needs(10**15, 10**15, 10**15))
    joined = guest.call("join", founder.invite(), "--yes", "--trust", founder.folder.manifest().task)
    assert joined.code == 0
    assert "too little memory: training needs" in joined.err
    assert "the model was not downloaded" in joined.err
    assert guest.processes == []
