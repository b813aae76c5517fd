"""The plan's memory against torch's allocator, and what a member does besides its steps."""

import json
import subprocess
import sys

import pytest
import torch

from lab.hollow import models
from lab.hollow.shapes import config_json
from p2ptrain.models.gpt import SIZES
from p2ptrain.planning import bases, continuing
from p2ptrain.planning import footprint as planning_footprint
from p2ptrain.planning.hardware import named_card
from p2ptrain.planning.needs import needs_of
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.effects import OptimizerState
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks import text
from p2ptrain.trainer.device import release_gpu_memory
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.evaluate import evaluating
from tests.hollow import member

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

EXAMPLES = 16
DAEMON_BYTES = 100e6
"""The most that `test_bootstrap.py` allows a daemon."""

thorough = pytest.mark.thorough


def footprint(shape, lora, folder, new_tokens=0):
    if shape in SIZES:
        return planning_footprint.of_gpt(SIZES[shape]._replace(context=1024, qk_norm=True))
    (folder / "config.json").write_text(json.dumps(config_json(shape)))
    (folder / "tokenizer.json").touch()
    cfg = text.Config(model=str(folder), context=1024, lora=lora, optimizer="adamw", new_tokens=new_tokens)
    return planning_footprint.of_pretrained(folder, cfg)


@pytest.mark.parametrize(
    ("shape", "lora"),
    [
        ("40m", 0),
        pytest.param("125m", 0, marks=thorough),
        pytest.param("350m", 0, marks=thorough),
        pytest.param("SmolLM2-135M", 0, marks=thorough),
        pytest.param("SmolLM2-360M", 0, marks=thorough),
        pytest.param("Qwen3-0.6B", 0, marks=thorough),
        pytest.param("Qwen3-0.6B", 16, marks=thorough),
        pytest.param("SmolLM2-1.7B", 16, marks=thorough),
        pytest.param("Qwen3-1.7B", bases.RANK, marks=thorough),
        pytest.param("Qwen3-1.7B", bases.HIGHER_RANKS[-1], marks=thorough),
    ],
)
def test_the_plans_memory_is_the_allocators_peak(shape, lora, tmp_path):
    gpu = named_card("RTX 4060")
    new_tokens = continuing.NEW_TOKENS if lora >= bases.RANK else 0  # as the plan recommends it
    model = gpu.holding(footprint(shape, lora, tmp_path, new_tokens))
    layout = gpu.layout(model, EXAMPLES)
    engine = models.settled(models.engine(shape, lora=lora, new_tokens=new_tokens, batch_size=EXAMPLES))
    way, trainer = str(engine.tuner), engine.trainer
    engine.tuner = None  # a trial that fails fills the card
    torch.cuda.reset_peak_memory_stats()
    models.step(engine)
    planned, peak = model.gpu_bytes(layout), torch.cuda.max_memory_allocated()
    print(f"{shape}: planned {planned / 1e9:.2f} GB, peak {peak / 1e9:.2f} GB, {way}")  # noqa: T201
    assert layout.micro_batch == EXAMPLES // trainer.accumulation.count
    assert (layout.has_state_in_ram, layout.recomputes) == (
        trainer.has_state_in_ram,
        trainer.decoder.recomputes,
    )
    assert planned == pytest.approx(peak, rel=0.1)


@thorough
def test_a_model_that_the_plan_refuses_does_not_fit(tmp_path):
    assert named_card("RTX 4060").layout(footprint("Qwen3-1.7B", 0, tmp_path), 1) is None
    with pytest.raises(torch.OutOfMemoryError):
        models.step(models.engine("Qwen3-1.7B", batch_size=1))


@thorough
@pytest.mark.parametrize(("shape", "ram_max"), [("Qwen3-0.6B", 12e9), ("350m", 5.8e9)])
def test_a_member_stays_within_8_gb_and_its_ram_as_planned(shape, ram_max, tmp_path):
    gpu = named_card("RTX 4060")
    model = gpu.holding(footprint(shape, 0, tmp_path, continuing.NEW_TOKENS))
    plan = Plan(parameters=model.trained, device=gpu.name, step_s=1.0)
    needs = needs_of(Manifest(name="x", task="text", strategy="diloco", plan=plan))
    command = [sys.executable, "-m", member.__name__, shape, tmp_path]
    first, resumed = (json.loads(subprocess.check_output(command)) for _ in range(2))
    on_gpu, in_ram = map(max, zip(*first["peaks"].values(), *resumed["peaks"].values(), strict=True))
    planned = model.gpu_bytes(gpu.layout(model, member.EXAMPLES))
    print(f"{shape}: GPU {on_gpu} of {planned} planned, RAM {in_ram} of {needs.ram}; {first}")  # noqa: T201
    assert resumed["way"] == first["way"]
    assert on_gpu <= gpu.room_bytes
    assert in_ram + DAEMON_BYTES <= ram_max
    assert planned == pytest.approx(on_gpu, rel=0.05)
    assert needs.ram == pytest.approx(in_ram + DAEMON_BYTES, rel=0.05)


@thorough
def test_350m_evaluates_writes_rolls_back_and_resumes_and_trains_as_before():
    checkpoints = MemoryCheckpoints()
    engine = models.settled(models.engine(checkpoints=checkpoints, batch_size=2))
    way, engine.tuner = str(engine.tuner), None
    failures = engine.trainer.accumulation.failures

    assert isinstance(engine.perform(effects.Evaluate("own", (OWN,))), inputs.Evaluated)
    with evaluating(engine.trainer.net):
        engine.trainer.net.next_logits([0] * 1000, {})
    best = engine.perform(effects.Publish("best")).blob
    assert isinstance(engine.perform(effects.Adopt("back", best, OptimizerState.RESET)), inputs.Adopted)
    step = models.step(engine).step
    assert engine.trainer.accumulation.failures == failures
    assert isinstance(engine.perform(effects.Checkpoint(b"")), inputs.Saved)

    del engine
    release_gpu_memory()
    engine = models.engine(checkpoints=checkpoints, batch_size=2)
    assert engine.step == step
    assert str(models.settled(engine).tuner) == way
