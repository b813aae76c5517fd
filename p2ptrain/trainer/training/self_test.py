"""Before a GPU trains, it solves a small fixed problem, and the result is compared with the CPU's.

The problem has the operators of a language model's step: embedding, norm, attention, SwiGLU, the loss, their
gradients and Muon's iteration. It finds a wrong driver or build of torch, and a GPU that fails all the time.
It is too short to find one that fails only when it is hot.
"""

from collections.abc import Callable

import torch
from torch import Tensor
from torch.nn.functional import embedding, linear, rms_norm, scaled_dot_product_attention, silu

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.activity import slowed
from p2ptrain.trainer.losses import next_token
from p2ptrain.trainer.task import first_line
from p2ptrain.trainer.training.memory import is_out_of_memory
from p2ptrain.trainer.training.muon import orthogonalised
from p2ptrain.trainer.training.precision import ComputeMode

TOKENS = 32
WIDTH = 64
HEADS = 1

TOLERANCE = {torch.float32: 0.02, torch.float16: 0.02, torch.bfloat16: 0.1}
"""The relative error that each result may have. Rounding alone gives under a third of it (measured on a CPU).
With tf32, float32 is multiplied no more exactly than fp16."""


class FaultyGpuError(ConfigError):
    """A GPU computes wrong results, and there is nothing to fall back to."""


def faulty(evidence: str) -> FaultyGpuError:
    return FaultyGpuError(
        f"the GPU computes wrong results, so training has stopped: {evidence}",
        "undo any overclocking and update its driver, or run `p2ptrain config set training.device cpu`",
    )


def prove(mode: ComputeMode, notify: Callable[[str], None]) -> None:
    """Test a GPU in its precision, and switch to float32 if only that works. Raises FaultyGpuError."""
    if mode.device.type == "cpu":
        return
    expected = solve(torch.device("cpu"), torch.float32)
    failure = _failure(mode, expected)
    if failure and mode.dtype != torch.float32:
        notice = f"the GPU failed its test{mode} ({failure}), so it trains in f32, which is slower"
        mode.bf16 = mode.fp16 = False
        failure = _failure(mode, expected)
        if not failure:
            slowed["16 bits"] = notice
            notify(notice)
    if failure:
        raise faulty(f"in a small test, {failure}")


def _failure(mode: ComputeMode, expected: dict[str, Tensor]) -> str:
    try:
        for name, found in solve(mode.device, mode.dtype).items():
            right = expected[name].to(mode.device)
            error = torch.dist(found, right) / torch.linalg.vector_norm(right)
            if not error <= TOLERANCE[mode.dtype]:
                return f"{name} is {float(error):.0%} off the CPU's"
    except RuntimeError as raised:
        if is_out_of_memory(raised):
            raise
        return first_line(raised)
    return ""


def solve(device: torch.device, dtype: torch.dtype) -> dict[str, Tensor]:
    """Return the problem's results by their descriptions, in float32. Torch's own generators are not used."""
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(WIDTH, (TOKENS + 1,), generator=generator).to(device)
    names = "embedding", "query", "key", "value", "gate", "up"
    drawn = torch.randn(len(names), WIDTH, WIDTH, generator=generator) / WIDTH**0.5
    weights = {name: one.to(device).requires_grad_() for name, one in zip(names, drawn, strict=True)}
    with torch.enable_grad():
        if dtype == torch.float32:
            losses = _losses(weights, tokens)
        else:
            with torch.autocast(device.type, dtype):
                losses = _losses(weights, tokens)
        gradients = torch.autograd.grad(losses.sum(), list(weights.values()))

    results = {"the loss": losses.detach()}
    for name, gradient in zip(names, gradients, strict=True):
        results[f"the gradient of the {name} matrix"] = gradient
    in_muon = dtype if dtype == torch.bfloat16 else torch.float32
    results["Muon's update"] = orthogonalised(drawn[:2, :TOKENS].to(device, in_muon)).float()
    return results


def _losses(weights: dict[str, Tensor], tokens: Tensor) -> Tensor:
    hidden = rms_norm(embedding(tokens[:-1], weights["embedding"]), (WIDTH,))
    queries, keys, values = (
        linear(hidden, weights[name]).view(1, TOKENS, HEADS, -1).transpose(1, 2)
        for name in ("query", "key", "value")
    )
    attended = scaled_dot_product_attention(queries, keys, values, is_causal=True)
    hidden = hidden + attended.transpose(1, 2).reshape(TOKENS, WIDTH)
    hidden = silu(linear(hidden, weights["gate"])) * linear(hidden, weights["up"])
    return next_token(hidden, weights["embedding"], tokens[1:])[0]
