"""The lean step gives the plain step's gradient, and a GPU proves that for itself."""

import pytest
import torch
from torch import nn

from lab.trainer.helpers import weights
from p2ptrain.protocol.effects import Checkpoint, Train
from p2ptrain.trainer import activity
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.training import lean as training_lean
from p2ptrain.trainer.training import self_test, step_check
from p2ptrain.trainer.training.precision import ComputeMode
from p2ptrain.trainer.training.self_test import FaultyGpuError
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.trainer.fake_gpu import Gpu, plugged_in
from tests.trainer.tiny_gpt import cosine

PAIRS = {"batch_size": 2}


@pytest.fixture(autouse=True)
def nothing_is_slowed():
    activity.slowed.clear()
    yield
    activity.slowed.clear()


# -- the step ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("halves", [True, False])
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_each_parameter_gets_the_plain_gradient(gpt, precision, halves):
    trainer = gpt(task_config=PAIRS, precision=precision).trainer
    trainer.lean.halves = halves
    batches = trainer.coming_batches(2, 1)

    def gradients(*, is_plain):
        trainer.trial_pass(batches, is_plain=is_plain)
        return [one.grad.clone() for one in trainer.net.parameters()]

    assert trainer.is_lean
    lean, checked = gradients(is_plain=False), gradients(is_plain=True)
    trainer.lean.is_enabled = False
    errors = step_check.relative_errors(lean, gradients(is_plain=True))
    assert 0 < errors.max() < 0.03
    assert errors.median() < step_check.LEAN.median / 3
    assert step_check.relative_errors(lean, checked).max() <= errors.max()


def test_the_gradients_of_many_micro_batches_are_summed_in_32_bits():
    """In bf16, 256 + 1 is 256."""
    layer = nn.Linear(1, 1, bias=False)
    layer.weight.grad = torch.zeros(1, 1)
    with training_lean.LeanWeights(layer).applied(torch.bfloat16), torch.autocast("cpu", torch.bfloat16):
        for _ in range(301):
            layer(torch.ones(1, 1)).backward()
    assert layer.weight.grad == 301


@pytest.mark.filterwarnings("ignore")  # the libraries warn about each other
@pytest.mark.parametrize("kind", ["qwen2", "gemma2"])
def test_biases_padding_and_frozen_matrices_of_other_models_come_out_as_in_torch(kind):
    transformers = require("transformers")
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_key_value_heads": 1}
    config = transformers.AutoConfig.for_model(
        kind, vocab_size=20, num_hidden_layers=2, head_dim=8, pad_token_id=3, **shape
    )
    torch.manual_seed(0)
    net, tokens = transformers.AutoModelForCausalLM.from_config(config), torch.arange(12).view(2, 6) % 7
    net.model.layers[0].mlp.up_proj.requires_grad_(False)
    trained = [one for one in net.parameters() if one.requires_grad]
    expected = torch.autograd.grad(net(tokens, labels=tokens).loss, trained)
    for one in trained:
        one.grad = torch.zeros_like(one)
    with training_lean.LeanWeights(net).applied(torch.float32):
        for _ in range(2):
            (net(tokens, labels=tokens).loss / 2).backward()
    torch.testing.assert_close([one.grad for one in trained], list(expected))
    assert type(net.lm_head) is nn.Linear


def test_each_step_reads_the_newest_weights(gpt):
    lean, exact = gpt(task_config=PAIRS, precision="bf16"), gpt(task_config=PAIRS)
    lean.perform(Train(1))
    exact.perform(Train(1))
    for one in (lean, exact):
        one.trainer.vector.flat.mul_(3)  # as a round does
    assert lean.perform(Train(1)).loss == pytest.approx(exact.perform(Train(1)).loss, rel=0.02)


def test_the_usual_step_of_a_cpu_is_the_plain_one(gpt):
    assert not gpt(precision="auto").trainer.is_lean


@pytest.mark.parametrize(("before", "after"), [("f32", "bf16"), ("bf16", "f32"), ("bf16", "bf16")])
def test_a_checkpoint_keeps_its_momentum_in_either_precision(gpt, before, after):
    def momentum(engine):
        optimizer = engine.trainer._optimizer
        return optimizer.state[optimizer.param_groups[1]["params"][0]]["mean"]

    checkpoints = MemoryCheckpoints()
    saved = gpt(task_config=PAIRS, precision=before, checkpoints=checkpoints)
    saved.perform(Train(2))
    saved.perform(Checkpoint(b""))
    resumed = gpt(task_config=PAIRS, precision=after, checkpoints=checkpoints)
    assert momentum(resumed).dtype == (torch.bfloat16 if after == "bf16" else torch.float32)
    assert torch.equal(momentum(resumed), momentum(saved).to(momentum(resumed).dtype))
    assert resumed.perform(Train(1)).loss == pytest.approx(saved.perform(Train(1)).loss, rel=0.01)


def test_a_step_of_128_micro_batches_finds_its_examples_loaded(gpt, monkeypatch):
    trainer = gpt(task_config={"batch_size": 128}).trainer
    asked, lead = [], []
    monkeypatch.setattr(trainer._examples, "prefetches", True)
    monkeypatch.setattr(type(trainer._examples), "prefetch", lambda _, piece: asked.append(int(piece)))
    monkeypatch.setattr(trainer, "_prepared", lambda piece: int(piece))

    def add_gradient(example, *_):
        lead.append(len(asked) - asked.index(example) if example in asked else 0)
        return torch.zeros(())

    monkeypatch.setattr(trainer, "add_gradient", add_gradient)
    for _ in range(2):
        lead.clear()
        del asked[:-32]
        trainer.take_step()
    assert len(lead) == 128
    assert 0 < min(lead) <= max(lead) <= 64, "the loader keeps only so many"


# -- a GPU's proof -------------------------------------------------------------------------------------


class FaultyGpu(Gpu):
    """Multiplies wrongly in these types, and differently each time."""

    wrong_in = ()

    def launch(self, func, args, kwargs):
        out = super().launch(func, args, kwargs)
        if func.overloadpacket.__name__ == "mm" and out.dtype in self.wrong_in:
            self.counts["faults"] += 1
            out.mul_(1 + self.counts["faults"] % 5)
        return out


def tuned_on_gpu(gpt, **local):
    one = gpt(task_config=PAIRS, precision="auto")
    one.tune(Setup(task="toys:gpt", **local))
    return one


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_rounding_alone_takes_under_half_of_the_tests_tolerance(dtype):
    cpu = torch.device("cpu")
    exact = self_test.solve(cpu, torch.float32)
    for name, found in self_test.solve(cpu, dtype).items():
        assert torch.dist(found, exact[name]) <= self_test.TOLERANCE[dtype] / 2 * exact[name].norm(), name


class Tf32Gpu(Gpu):
    """Cuts the factors of a float32 product to 10 bits of mantissa."""

    def launch(self, func, args, kwargs):
        if func.overloadpacket.__name__ in ("mm", "bmm"):
            args = [(one.contiguous().view(torch.int32) & -(1 << 13)).view(torch.float32) for one in args]
        return super().launch(func, args, kwargs)


def test_tf32_takes_under_half_of_the_tolerance_of_float32():
    exact = self_test.solve(torch.device("cpu"), torch.float32)
    with plugged_in(Tf32Gpu()) as gpu:
        found = {name: one.cpu() for name, one in self_test.solve(gpu.device, torch.float32).items()}
    errors = [torch.dist(found[name], one) / one.norm() for name, one in exact.items()]
    assert 1e-4 < max(errors) < self_test.TOLERANCE[torch.float32] / 2


def test_a_gpu_that_is_wrong_in_16_bits_trains_in_32_and_one_that_is_always_wrong_does_not():
    with plugged_in(FaultyGpu()) as gpu:
        mode, notices = ComputeMode(gpu.device, bf16=True), []
        self_test.prove(mode, notices.append)
        assert (mode.bf16, notices) == (True, [])
        gpu.wrong_in = (torch.bfloat16,)
        self_test.prove(mode, notices.append)
        assert mode.dtype == torch.float32
        assert "off the CPU's" in notices[0] == activity.slowed["16 bits"]
        gpu.wrong_in = (torch.float32,)
        with pytest.raises(FaultyGpuError, match=r"wrong results.*\n.*overclocking"):
            self_test.prove(mode, notices.append)


def test_a_wrong_lean_step_is_dropped_before_its_gradient_is_used(gpt, monkeypatch):
    exact = gpt(task_config=PAIRS)
    start = weights(exact)
    exact.perform(Train(1))
    monkeypatch.setattr(training_lean, "add_product", lambda total, left, right: total.copy_(left @ right))
    with plugged_in(Gpu()):
        one = tuned_on_gpu(gpt)
        one.perform(Train(1))
        assert not one.trainer.is_lean
        assert "% off the plain step's" in activity.slowed["lean"]
        assert cosine(one, exact, start) > 0.9


@pytest.mark.parametrize("factor", [1, 2])
def test_compiled_layers_stay_only_if_they_agree(gpt, monkeypatch, factor):
    monkeypatch.setattr(
        torch, "compile", lambda call, **_: lambda hidden, *_: call(hidden) + (factor - 1) * hidden
    )
    with plugged_in(Gpu()):
        one = tuned_on_gpu(gpt, compile=True)
        one.trainer.decoder.is_compiled = True
        one.perform(Train(1))
        assert one.trainer.is_lean
        assert one.trainer.decoder.is_compiled == (factor == 1)
        assert ("off the plain step's" in activity.slowed.get("compiler", "")) == (factor == 2)


@pytest.mark.parametrize(
    ("way", "one_off", "all_off", "stays"),
    [
        ("lean", 0.05, 0.0, True),
        ("lean", 0.2, 0.0, False),
        ("lean", 0.0, 0.06, False),
        ("compiler", 0.35, 0.05, True),
        ("compiler", 1.0, 0.0, False),
        ("compiler", 0.0, 0.25, False),
    ],
)
def test_each_way_has_limits_for_the_worst_and_the_median(gpt, monkeypatch, way, one_off, all_off, stays):
    monkeypatch.setattr(torch, "compile", lambda call, **_: lambda hidden, *_: call(hidden))
    with plugged_in(Gpu()):
        one = tuned_on_gpu(gpt, compile=way == "compiler")
        trainer = one.trainer
        trainer.decoder.is_compiled = way == "compiler"
        trial_pass = trainer.trial_pass

        def inexact(batches, *, is_plain):
            loss = trial_pass(batches, is_plain=is_plain)
            if not is_plain:
                trainer.vector.gradient.mul_(1 + all_off)
                next(trainer.net.parameters()).grad.mul_(1 + one_off)
            return loss

        monkeypatch.setattr(trainer, "trial_pass", inexact)
        one.perform(Train(1))
        assert (way not in activity.slowed) == stays


def test_a_gpu_that_disagrees_with_itself_stops(gpt):
    with plugged_in(FaultyGpu()) as gpu:
        one = tuned_on_gpu(gpt)
        gpu.wrong_in = (torch.bfloat16,)
        with pytest.raises(FaultyGpuError, match="second pass"):
            one.perform(Train(1))


def test_a_member_on_windows_says_that_triton_is_missing(gpt, monkeypatch):
    monkeypatch.setattr("p2ptrain.trainer.training.decoder.find_spec", lambda _: None)
    with plugged_in(Gpu()):
        one = gpt(task_config={"batch_size": 1}, precision="auto")
        one.tune(Setup(task="toys:gpt", compile="auto"))
        while not one.tuner.is_settled:
            one.perform(Train(1))
    assert "uncompiled: Triton is missing; add the extra `gpu`" in activity.slowed["compiler"]
