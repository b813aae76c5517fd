"""Halved matrices come back whole, and a small state learns as a large one does, wherever it is."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from lab.trainer.helpers import weights
from p2ptrain.protocol.effects import Adopt, Checkpoint, OptimizerState, Train
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.training import halves, small_state
from p2ptrain.trainer.training.halves import halved
from p2ptrain.trainer.training.lean import LeanWeights
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from tests.trainer.fake_gpu import Gpu, plugged_in

OPTIMIZERS = pytest.mark.parametrize("optimizer", ["adamw", "muon"])


@settings(deadline=None, derandomize=True)
@given(st.integers(1, 40), st.integers(1, 40), st.integers(1, 100), st.integers(0, 10**6))
def test_any_bits_come_back_even_after_an_error(rows, columns, at_once, seed):
    generator = torch.Generator().manual_seed(seed)
    bits = torch.randint(-(2**31), 2**31, (1 + rows * columns,), dtype=torch.int32, generator=generator)
    flat = bits.clone().view(torch.float32)
    matrix = nn.Parameter(flat[1:].view(rows, columns))
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(halves.AT_ONCE, "cpu", at_once)
        with pytest.raises(MemoryError), halved([matrix]):
            raise MemoryError
    assert torch.equal(flat.view(torch.int32), bits)
    assert (matrix.dtype, matrix.data_ptr()) == (torch.float32, flat[1:].data_ptr())


def test_a_halved_matrix_is_the_nearest_bf16_in_its_own_memory():
    whole = torch.randn(300, 300, generator=torch.Generator().manual_seed(0))
    matrix = nn.Parameter(whole.clone())
    storage = matrix.untyped_storage().data_ptr()
    with halved([matrix]):
        assert (matrix.dtype, matrix.untyped_storage().data_ptr()) == (torch.bfloat16, storage)
        assert torch.equal((matrix.float() - whole).abs(), (whole.bfloat16().float() - whole).abs())


def test_a_matrix_that_another_kind_of_layer_shares_stays_whole():
    net = nn.ModuleList([type("Scaled", (nn.Embedding,), {})(8, 4), nn.Linear(4, 8), nn.Linear(4, 4)])
    net[1].weight = net[0].weight
    with LeanWeights(net).applied(torch.bfloat16):
        assert [one.weight.dtype for one in net] == [torch.float32, torch.float32, torch.bfloat16]


def test_a_model_that_reads_a_halved_matrix_itself_gets_its_gradient_in_32_bits():
    layer = nn.Linear(1, 1, bias=False)
    layer.weight.grad = torch.zeros(1, 1)
    with LeanWeights(layer).applied(torch.bfloat16):
        for _ in range(301):
            layer.weight.sum().backward()
    assert layer.weight.grad == 301


@pytest.mark.parametrize(("examples", "is_halved"), [(2, False), (3, True)])
def test_only_a_step_of_several_micro_batches_halves(gpt, examples, is_halved):
    trainer, seen = gpt(task_config={"batch_size": examples}, precision="bf16").trainer, set()
    trainer.after_micro_batch = lambda: seen.add(trainer.net.lm_head.weight.dtype)
    trainer.take_step()
    assert seen == {torch.bfloat16 if is_halved else torch.float32}


@pytest.mark.filterwarnings("ignore")  # the compiler's own
def test_a_halved_layer_compiles_in_one_piece_and_gets_its_gradient():
    layer = nn.Linear(4, 4, bias=False)
    layer.weight.grad = torch.zeros(4, 4)
    compiled = torch.compile(layer._call_impl, backend="aot_eager", fullgraph=True)
    with LeanWeights(layer).applied(torch.bfloat16):
        with torch.autocast("cpu", torch.bfloat16):
            output = compiled(torch.ones(3, 4, requires_grad=True))
        output.sum().backward()
    assert torch.equal(layer.weight.grad, torch.full([4, 4], 3.0))


def long_run(kind):
    """The gradients shrink, which a mean of squares in bf16 would miss if it were rounded to the nearest."""
    generator, weights = torch.Generator().manual_seed(0), nn.Parameter(torch.zeros(1000))
    optimizer = torch.optim.AdamW([weights])
    optimizer = optimizer if kind == "torch" else small_state.AdamW(optimizer.param_groups)
    for step in range(3000):
        weights.grad = (0.3 + torch.randn(1000, generator=generator)) * (1 if step < 500 else 0.1)
        optimizer.step()
    return weights.detach()


def test_a_small_state_follows_torchs_adamw_only_with_stochastic_rounding(monkeypatch):
    monkeypatch.setitem(small_state.AT_ONCE, "cpu", 600)
    exact = long_run("torch")
    assert torch.dist(long_run("small"), exact) < 0.01 * exact.norm()
    monkeypatch.setattr(small_state, "_rounded", lambda values, _: values)
    assert torch.dist(long_run("small"), exact) > 0.1 * exact.norm()


@OPTIMIZERS
def test_a_run_resumes_exactly(gpt, optimizer):
    checkpoints, local = MemoryCheckpoints(), {"batch_size": 3, "optimizer": optimizer}
    saved = gpt(task_config=local, precision="bf16", checkpoints=checkpoints)
    saved.perform(Train(2))
    saved.perform(Checkpoint(b""))
    resumed = gpt(task_config=local, precision="bf16", checkpoints=checkpoints)
    for one in (saved, resumed):
        one.perform(Train(2))
    assert torch.equal(weights(saved), weights(resumed))


@OPTIMIZERS
@pytest.mark.parametrize(("before", "after"), [("f32", "bf16"), ("bf16", "f32")])
def test_a_checkpoint_keeps_its_moments_and_steps_in_either_size(gpt, optimizer, before, after):
    checkpoints, local = MemoryCheckpoints(), {"batch_size": 2, "optimizer": optimizer}
    saved = gpt(task_config=local, precision=before, checkpoints=checkpoints)
    saved.perform(Train(2))
    saved.perform(Checkpoint(b""))
    resumed = gpt(task_config=local, precision=after, checkpoints=checkpoints)
    (expected, numbers), (found, found_numbers) = saved.trainer.state(), resumed.trainer.state()
    assert (found.keys(), found_numbers) == (expected.keys(), numbers)
    for name, one in found.items():
        is_small = after == "bf16" and name.startswith("optimizer/") and one.ndim
        assert one.dtype == (torch.bfloat16 if is_small else torch.float32)
        assert torch.equal(one, expected[name].to(one.dtype)), name
    assert resumed.perform(Train(1)).loss == pytest.approx(saved.perform(Train(1)).loss, rel=0.01)


@OPTIMIZERS
def test_the_moments_see_the_clipped_gradient(gpt, optimizer):
    def moments(precision):
        one = gpt(task_config={"batch_size": 2, "optimizer": optimizer, "clip": 0.01}, precision=precision)
        one.perform(Train(1))
        return {name: it.float().norm() for name, it in one.trainer.state()[0].items() if "/" in name}

    torch.testing.assert_close(moments("bf16"), moments("f32"), rtol=0.1, atol=0)


def places(engine):
    tensors, _ = engine.trainer.state(copies=False)
    return {one.device.type for name, one in tensors.items() if name.startswith("optimizer/") and one.ndim}


@OPTIMIZERS
def test_it_learns_the_same_bits_wherever_the_state_is(gpt, optimizer):
    with plugged_in(Gpu()):
        stays, moves = (
            gpt(task_config={"batch_size": 3, "optimizer": optimizer}, precision="auto") for _ in "ab"
        )
        for is_in_ram in (False, True, False):
            moves.trainer.has_state_in_ram = is_in_ram
            for one in (stays, moves):
                one.perform(Train(1))
            assert places(moves) == {"cpu" if is_in_ram else "cuda"}
        assert torch.equal(weights(stays).cpu(), weights(moves).cpu())


def test_a_full_gpu_gives_up_the_state_before_it_computes_anything_twice(gpt):
    with plugged_in(Gpu()) as gpu:
        one = gpt(task_config={"batch_size": 1, "optimizer": "adamw"}, precision="auto")
        one.tune(Setup(task="toys:gpt", compile=False))
        one.perform(Train(1))
        assert places(one) == {"cuda"}
        add_gradient = one.trainer.add_gradient

        def needs_room(*args):
            if not one.trainer.has_state_in_ram:
                raise torch.OutOfMemoryError
            return add_gradient(*args)

        one.trainer.find_gradient = one.trainer.add_gradient = needs_room
        used = gpu.used
        one.perform(Train(1))
        assert gpu.used <= used - one.trainer.vector.flat.nbytes
        assert "state in RAM" in str(one.tuner)
        assert not one.trainer.decoder.recomputes
        one.perform(Adopt("", OWN, OptimizerState.RESET))
        assert one.trainer.has_state_in_ram
