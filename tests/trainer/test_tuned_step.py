"""A language model's step: its loss in chunks, fp16, recomputed activations, and the tuner."""

import gc
import warnings
from types import SimpleNamespace

import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.flop_counter import FlopCounterMode

from lab.trainer.helpers import weights
from p2ptrain.models.gpt import Llama, LlamaSize
from p2ptrain.planning import hardware
from p2ptrain.planning import text as text_plan
from p2ptrain.planning.footprint import of_gpt
from p2ptrain.protocol.effects import Evaluate, Halt, Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks import text
from p2ptrain.trainer import activity, losses
from p2ptrain.trainer.training import memory, muon, precision, tuner
from tests.trainer.fake_gpu import Gpu, plugged_in
from tests.trainer.tiny_gpt import cosine, tuned

# -- the loss ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_frozen", [False, True])
def test_the_loss_in_chunks_has_the_plain_values_and_gradients(monkeypatch, is_frozen):
    monkeypatch.setattr(losses, "CPU_LOGITS_AT_ONCE", 1)
    torch.manual_seed(0)
    hidden, weight = torch.randn(300, 8, requires_grad=True), torch.randn(50, 8, requires_grad=not is_frozen)
    targets, factors, leaves = torch.randint(50, (300,)), torch.rand(300), [hidden, weight][: 2 - is_frozen]
    ours = losses.next_token(hidden, weight, targets)[0]
    plain = cross_entropy(hidden @ weight.T, targets, reduction="none")
    torch.testing.assert_close(ours, plain)
    gradients = [torch.autograd.grad(one @ factors, leaves) for one in (ours, plain)]
    torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-5)
    with torch.no_grad():
        measured, likeliest = losses.next_token(hidden, weight, targets)
    torch.testing.assert_close(measured, plain)
    assert torch.equal(likeliest, (hidden @ weight.T).argmax(1))


def test_a_frozen_output_layer_keeps_no_logits():
    with plugged_in(Gpu()) as gpu:
        hidden, weight = (
            torch.ones(256, 4, device="cuda").requires_grad_(),
            torch.ones(4096, 4, device="cuda"),
        )
        kept = losses.next_token(hidden, weight, torch.zeros(256, dtype=torch.int64, device="cuda"))
        assert gpu.used < 0.1 * 256 * 4096 * 4
        assert kept[0].requires_grad


# -- precision -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["bf16", "fp16"])
def test_16_bits_take_nearly_the_steps_of_f32(gpt, name):
    exact, ours = gpt(task_config={"batch_size": 2}), gpt(task_config={"batch_size": 2}, precision=name)
    start = weights(exact)
    expected, found = (one.perform(Train(2)).loss for one in (exact, ours))
    assert 0 < abs(found - expected) < 0.01
    assert cosine(exact, ours, start) > 0.9
    assert ours.trainer._optimizer.dtype == (torch.bfloat16 if name == "bf16" else torch.float32)


def test_a_gradient_that_overflows_is_computed_again_and_one_that_always_does_ends_fp16():
    mode, notices, gradient = precision.ComputeMode(torch.device("cpu"), fp16=True), [], torch.zeros(1)
    scale = precision.LossScale(mode, notices.append)

    def find(value):
        gradient.copy_(torch.tensor(value * scale.factor).to(mode.dtype))
        return torch.tensor(1.0)

    for value in (1e-9, 100.0, 1e6):
        scale.unscaled(lambda value=value: find(value), gradient)
        assert float(gradient) == pytest.approx(value, rel=0.01)
        assert mode.fp16 == (not notices) == (value < 65504)


@pytest.mark.parametrize(
    ("name", "capability", "shown"),
    [("RTX 2060", (7, 5), ", in fp16"), ("GTX 1660", (7, 5), ""), ("RTX 3060", (8, 6), ", in bf16")],
)
def test_each_card_gets_its_fastest_precision(gpt, engine, monkeypatch, name, capability, shown):
    with plugged_in(Gpu(capability=capability)), monkeypatch.context() as patch:
        patch.setattr(torch.cuda, "get_device_name", lambda *_: name)
        one = gpt(task_config={"batch_size": 2}, precision="auto")
        assert one.compute_mode == shown
        assert one.perform(Train(1)).loss < 5
        assert "fp16" not in engine(precision="auto").compute_mode


# -- memory --------------------------------------------------------------------------------------------


def test_when_one_example_does_not_fit_activations_are_computed_twice(gpt):
    expected = gpt(task_config={"batch_size": 2}).perform(Train(3)).loss
    with plugged_in(Gpu()) as gpu:
        one = gpt(task_config={"batch_size": 2})
        first = one.perform(Train(1)).loss
        gc.collect()
        gpu.taken = gpu.memory - gpu.used - 1_200_000
        assert (first + 2 * one.perform(Train(2)).loss) / 3 == pytest.approx(expected, rel=1e-4)
        assert "computed twice" in one.notices[0]


def test_muon_takes_its_matrices_one_by_one_when_memory_is_short(gpt, monkeypatch):
    whole, short, orthogonalised = gpt(), gpt(), muon.orthogonalised

    def refusing(matrices, **how):
        if len(matrices) > 1:
            raise torch.OutOfMemoryError
        return orthogonalised(matrices, **how)

    whole.perform(Train(1))
    monkeypatch.setattr(muon, "orthogonalised", refusing)
    short.perform(Train(1))
    torch.testing.assert_close(weights(whole), weights(short), rtol=1e-3, atol=1e-5)


def test_the_short_way_for_wide_matrices_gives_the_usual_result():
    torch.manual_seed(0)
    wide = torch.randn(2, 64, 8) @ torch.randn(2, 8, 192) + 0.01 * torch.randn(2, 64, 192)
    exact = muon.orthogonalised(wide.double())
    assert torch.dist(muon.orthogonalised(wide), exact) < 0.01 * exact.norm()


@pytest.mark.parametrize("shape", [(250, 250), (250, 600), (600, 250)])
@pytest.mark.parametrize("rank", [2, 250])
def test_mirrored_products_give_the_usual_result_in_fewer_operations(monkeypatch, shape, rank):
    torch.manual_seed(0)
    matrices, counts = torch.randn(2, shape[0], rank) @ torch.randn(2, rank, shape[1]), []
    exact = muon.orthogonalised(matrices.double())
    for band in (1000, muon.BAND):
        monkeypatch.setattr(muon, "BAND", band)
        with FlopCounterMode(display=False) as counter:
            assert torch.dist(muon.orthogonalised(matrices), exact) < 0.002 * exact.norm()
        counts.append(counter.get_total_flops())
    assert counts[1] < 0.8 * counts[0]


def test_evaluating_needs_no_copy_of_the_weights_and_leaves_training_alone(gpt):
    one, other = gpt(task_config={"batch_size": 2}), gpt(task_config={"batch_size": 2})
    one.perform(Train(1))
    one.weights.own = None
    one.perform(Evaluate("e", (OWN,), examples_max=2))
    one.perform(Train(1))
    other.perform(Train(2))
    assert torch.equal(one.trainer.vector.flat, weights(other))


# -- the tuner -----------------------------------------------------------------------------------------


def fastest_at(count):
    return lambda trainer: 11 + abs(trainer.accumulation.count - count)


def test_the_micro_batch_grows_while_that_is_faster_and_is_remembered(gpt):
    one, plain = tuned(gpt(), fastest_at(4)), gpt()
    assert one.trainer.accumulation.count == 16
    assert one.perform(Train(5)).loss == pytest.approx(plain.perform(Train(5)).loss, rel=1e-4)
    assert (one.trainer.accumulation.count, one.notices) == (4, ["tuned: micro-batches of 4"])
    assert tuned(gpt(), fastest_at(1)).trainer.accumulation.count == 4
    assert tuned(gpt(), fastest_at(1), memory=10**12).trainer.accumulation.count == 16


def test_the_micro_batch_shrinks_when_a_game_takes_memory_and_grows_again_afterwards(gpt):
    with plugged_in(Gpu()) as gpu:
        one = tuned(
            gpt(task_config={"batch_size": 4}), lambda trainer: 300 * (1 + trainer.accumulation.count)
        )
        one.perform(Train(3))
        assert one.trainer.accumulation.count == 1
        gc.collect()
        gpu.taken = gpu.memory - gpu.used - 5_000_000
        one.perform(Train(1))
        assert one.trainer.accumulation.count > 1
        gpu.taken = 0
        one.perform(Train(5))
        assert one.trainer.accumulation.count == 1


@pytest.mark.parametrize("pays", [True, False])
def test_a_cpu_with_bf16_keeps_it_only_if_it_is_faster(gpt, monkeypatch, pays):
    monkeypatch.setattr(tuner, "cpu_has_bf16", lambda: True)
    one = gpt(task_config={"batch_size": 1})
    tuned(one, lambda trainer: 20 if trainer.compute_mode.bf16 == pays else 30, precision="auto").perform(
        Train(3)
    )
    assert one.trainer.compute_mode.bf16 == pays


@pytest.mark.parametrize(("limit", "count", "recomputes"), [(40, 2, False), (12, 4, True), (8, None, True)])
def test_a_limit_on_the_cpus_memory_holds(gpt, monkeypatch, limit, count, recomputes):
    one = gpt(task_config={"batch_size": 4})
    trainer = one.trainer

    def peak_bytes():
        return (
            8
            + bool(trainer.step) * (3 if trainer.decoder.recomputes else 10) * 4 // trainer.accumulation.count
        )

    monkeypatch.setattr(memory, "peak_bytes", peak_bytes)
    tuned(one, fastest_at(1), memory=limit)
    if count is None:
        with pytest.raises(ConfigError, match="`memory` under"):
            one.perform(Train(5))
    else:
        one.perform(Train(5))
        assert (trainer.accumulation.count, trainer.decoder.recomputes) == (count, recomputes)


@pytest.mark.parametrize(
    ("steps", "factor", "calls", "is_kept"),
    [(20, 0.5, 0, False), (1000, 0.5, 4, True), (1000, 1.1, 4, False)],
)
def test_layers_are_compiled_if_the_run_is_long_and_stay_so_if_it_pays(
    gpt, monkeypatch, steps, factor, calls, is_kept
):
    compiled = []
    monkeypatch.setattr(torch, "compile", lambda call, **_: compiled.append(call) or call)
    one = gpt(task_config={"batch_size": 1})
    tuned(one, lambda trainer: 20 * factor**trainer.decoder.is_compiled, compile="auto", steps=steps)
    one.perform(Train(6))
    assert (len(compiled), one.trainer.decoder.is_compiled) == (calls, is_kept)
    assert all(layer._compiled_call_impl is None for layer in one.trainer.decoder.layers)


def test_without_a_compiler_training_goes_on_and_loses_no_step(gpt, monkeypatch):
    def fail(*_):
        raise RuntimeError("no C++ compiler")

    monkeypatch.setattr(torch, "compile", lambda _, **__: fail)
    one, plain = (gpt(task_config={"batch_size": 1}) for _ in range(2))
    for each in (tuned(one, lambda _: 20, compile=True), plain):
        each.perform(Train(4))
    assert "the model is not compiled: no C++ compiler" in one.notices
    assert torch.equal(weights(one), weights(plain))


@pytest.mark.thorough
def test_the_real_compiler_takes_the_same_steps(gpt):
    one, plain = (gpt(task_config={"batch_size": 1}) for _ in range(2))
    start, one.trainer.decoder.is_compiled = weights(one), True
    with warnings.catch_warnings(action="ignore"):
        assert one.perform(Train(2)).loss == pytest.approx(plain.perform(Train(2)).loss, rel=1e-4)
    assert cosine(one, plain, start) > 0.99


def test_a_slow_step_says_how_far_it_is(gpt, monkeypatch):
    monkeypatch.setattr(activity, "NOTICEABLE_S", 0)
    one, seen = gpt(task_config={"batch_size": 4}), []
    one.trainer.net.model.register_forward_hook(lambda *_: seen.append(activity.current()))
    one.perform(Train(1))
    assert seen == [f"step 1, {share} %" for share in (0, 25, 50, 75)]
    assert activity.current() == ""


def test_a_halt_ends_a_long_step_early_and_the_step_is_taken_again(gpt, monkeypatch):
    monkeypatch.setattr(activity, "NOTICEABLE_S", 0)
    one, other = (gpt(task_config={"batch_size": 4}) for _ in range(2))
    one.halt_when(iter([False] * 6 + [True] + [False] * 4).__next__)
    assert one.perform(Train(2)) is None
    assert one.perform(Halt()).step == 1
    one.perform(Train(1))
    other.perform(Train(2))
    assert torch.equal(weights(one), weights(other))


# -- the large sizes -----------------------------------------------------------------------------------


def test_muon_takes_under_a_tenth_of_the_operations_of_a_default_step_at_125m():
    cfg = text.Config(size="125m")
    size = cfg.size_named("125m")
    with torch.device("meta"):
        net = Llama(size)
        with FlopCounterMode(display=False) as model:
            net(torch.zeros(1, size.context, dtype=torch.int64)).sum().backward()
        with FlopCounterMode(display=False) as optimiser:
            for matrix in muon.muon_groups(net)[1]["params"]:
                muon.orthogonalised(matrix[None].detach())
    counted = optimiser.get_total_flops()
    assert counted == hardware.muon_flops(size)
    assert counted < 0.1 * (counted + cfg.batch_size * model.get_total_flops())


def test_the_plan_for_350m_fits_a_card_of_8_gb():
    card = hardware.named_card("RTX 4060")
    size = text_plan.shape("350m", text.Config(), card, None)
    assert text_plan.fits(size, card)
    assert size.context == 1024
    assert not card.layout(of_gpt(size, "muon"), 64).recomputes


@torch.no_grad()
def test_a_wrapped_model_writes_the_same_sample(monkeypatch):
    tokenizer = SimpleNamespace(encode=lambda _: SimpleNamespace(ids=[1, 2]), decode=str)
    monkeypatch.setattr(text.vocabulary, "text_encoder", lambda _: SimpleNamespace(tokenizer=tokenizer))
    torch.manual_seed(0)
    net, samples = Llama(LlamaSize(64, 1, 96, 8, 0.0)), []
    for model in (net, torch.nn.Sequential(net)):
        torch.manual_seed(0)
        samples.append(text.sample(model, text.Config(context=8), "a"))
    assert samples[0] == samples[1]
    assert samples[0].count(",") > 8, "too short to move the window"
