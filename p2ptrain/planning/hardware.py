"""How long a step of a GPT takes: counted for a named GPU, or timed on this computer."""

import re

import torch
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.models.gpt import SIZES, Llama, LlamaSize
from p2ptrain.planning import timing
from p2ptrain.planning.footprint import SMALLEST, Footprint, Layout, of_gpt
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.system import machine
from p2ptrain.trainer import device
from p2ptrain.trainer.gpu_room import usable_bytes
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.room import Room
from p2ptrain.trainer.training.precision import compute_mode

CARDS = {
    "GTX 1660": (5.0, 192, 6),
    "RTX 2060": (6.5, 336, 6),
    "RTX 3050": (9.1, 224, 8),
    "RTX 3060": (12.7, 360, 12),
    "RTX 3060 Ti": (16.2, 448, 8),
    "RTX 3070": (20.3, 448, 8),
    "RTX 3080": (29.8, 760, 10),
    "RTX 3090": (35.6, 936, 24),
    "RTX 4060": (15.1, 272, 8),
    "RTX 4060 Ti": (22.1, 288, 8),
    "RTX 4070": (29.1, 504, 12),
    "RTX 4070 Ti": (40.1, 504, 12),
    "RTX 4080": (48.7, 717, 16),
    "RTX 4090": (82.6, 1008, 24),
    "RTX 5060": (19.2, 448, 8),
    "RTX 5070": (30.9, 672, 12),
    "RTX 5080": (56.3, 960, 16),
    "RTX 5090": (104.8, 1792, 32),
}
"""Peak float32 TFLOP/s, memory bandwidth in GB/s, and memory in GiB. From RTX 30 on, bf16 is twice
as fast. On RTX 20, fp16 is four times as fast."""

BYTES_PER_ACTIVATION, BYTES_PER_PARAMETER = 13.3, 87.0
"""Memory traffic of a step besides its matrix products (counted at `350m`, not compiled)."""

_PRODUCT_BYTES = 12
"""What a micro-batch's products move for each trained parameter, while they compute."""

BUS_BYTES_PER_S = 6e9
"""Between a gaming GPU and ordinary RAM: half of what eight lanes of PCIe 4 can carry (guess)."""

_LAYER_LAUNCH_S: Seconds = 90 * 10e-6
"""A micro-batch takes 90 kernels for each layer (counted), and a CPU issues one in 10 us (guess)."""

MUON_ITERATIONS = 5


class Hardware(Struct, frozen=True, kw_only=True):
    """A computer's speed.

    flops, muon_flops: operations a second in the model, and in the optimiser.
    bytes_per_s: memory bandwidth, if `flops` is a peak that leaves it out.
    given_step_s: the step time that the user named, whatever the model.
    is_here: whether this is the computer at hand, on which a task can be timed.
    usable_bytes: of a GPU's memory; with 0, what Windows and its desktop would leave.
    has_16_bits: whether a GPU trains in bf16 or fp16.
    """

    name: str
    memory_bytes: int
    is_gpu: bool = True
    flops: float = 1.0
    muon_flops: float = 1.0
    bytes_per_s: float = float("inf")
    given_step_s: Seconds | None = None
    is_here: bool = False
    usable_bytes: int = 0
    has_16_bits: bool = True

    @property
    def room_bytes(self) -> int:
        return self.usable_bytes or usable_bytes(self.memory_bytes, on_windows=True)

    def holding(self, model: Footprint) -> Footprint:
        """Return a model in the form that it has on this GPU."""
        return replace(model, value_bytes=2 if self.has_16_bits else 4).within(self.room_bytes)

    def layout(self, model: Footprint, examples: int) -> Layout | None:
        """Return how this GPU takes a step; None if the model does not fit."""
        return self.holding(model).layout(self.room_bytes, examples)

    def step_s(self, size: LlamaSize, examples: int, optimizer: str = "muon") -> Seconds:
        """Estimate the time of a step. Compiling is left out, to make up for peak rates being too high."""
        muon_s = muon_flops(size) * (optimizer == "muon") / self.muon_flops
        if not self.is_gpu:
            return self.given_step_s or examples * size.context * flops_per_token(size) / self.flops + muon_s
        return self.given_step_s or self.gradient_s(of_gpt(size, optimizer), examples) + muon_s

    def gradient_s(self, model: Footprint, examples: int) -> Seconds:
        """Estimate a GPU's step without Muon's products, micro-batch by micro-batch."""
        layout = self.layout(model, examples) or SMALLEST
        count = -(-examples // layout.micro_batch)
        tokens = examples * model.context / count
        products_s = max(
            tokens * model.flops_per_token / self.flops, _PRODUCT_BYTES * model.trained / self.bytes_per_s
        )
        activations = tokens * (model.layers * model.kept + model.vocabulary) * (1 if self.has_16_bits else 2)
        moved = BYTES_PER_ACTIVATION * model.traffic * activations
        micro_batch_s = max(
            products_s + moved / self.bytes_per_s, _LAYER_LAUNCH_S * model.layers * model.traffic
        )
        passes = 4 / 3 if layout.recomputes else 1
        bus_s = 2 * model.movable_bytes * layout.has_state_in_ram / BUS_BYTES_PER_S
        return count * passes * micro_batch_s + BYTES_PER_PARAMETER * model.trained / self.bytes_per_s + bus_s


def muon_flops(size: LlamaSize) -> float:
    """Of one step: four square and three wide matrices in each layer."""
    width = size.width
    return (
        MUON_ITERATIONS * size.layers * (4 * 6 * width**3 + 3 * (4 * width**2 * size.hidden + 2 * width**3))
    )


def flops_per_token(size: LlamaSize) -> float:
    """Forward and backward, with causal attention (Kaplan 2020, arXiv 2001.08361)."""
    return 6 * size.parameters + 6 * size.layers * size.width * size.context


def named_card(text: str) -> Hardware:
    """Look up a GPU such as `rtx3060` or `GeForce RTX 4070 Ti`. Raises ConfigError."""

    def key(name: str) -> str:
        return re.sub(r"nvidia|geforce|[rg]tx|[\W_]", "", name.lower())

    name = next((one for one in CARDS if key(one) == key(text)), None)
    if name is None:
        hint = f"give --step-time, or choose from: {', '.join(CARDS)}"
        raise ConfigError(f"the GPU `{clean(text)}` is not known", hint)
    tflops, gb_per_s, gib = CARDS[name]
    series = int(key(name)[:2])
    has_bf16 = series >= 30
    return Hardware(
        name=name,
        memory_bytes=gib * GIB,
        flops=tflops * 1e12 * (2 if has_bf16 else 4 if series == 20 else 1),
        muon_flops=tflops * 1e12 * (2 if has_bf16 else 1),
        bytes_per_s=gb_per_s * 1e9,
        has_16_bits=series >= 20,
    )


def this_computer(setup: Setup) -> Hardware:
    """Time a small GPT on the setup's devices, within their limits. This takes under a second each."""
    each = [_timed(target, setup) for target in device.choose_all(setup.device)]
    slowest = min(each, key=lambda one: one.flops)  # all take an equal share of the batch
    smallest = min(each, key=lambda one: one.memory_bytes)
    return replace(
        slowest,
        flops=len(each) * slowest.flops,
        memory_bytes=smallest.memory_bytes,
        usable_bytes=smallest.usable_bytes,
    )


def untimed(target: torch.device, setup: Setup) -> Hardware:
    """Describe a device without its speed, which takes none of its memory."""
    room = Room.of(target, setup)
    memory = setup.memory or machine.memory().total // 2
    if target.type == "cuda":
        memory = setup.gpu_memory or torch.cuda.get_device_properties(target).total_memory
    return Hardware(
        name=device.describe(target),
        memory_bytes=memory,
        is_gpu=target.type != "cpu",
        usable_bytes=room.memory_bytes,
        has_16_bits=room.dtype != torch.float32,
    )


def _timed(target: torch.device, setup: Setup) -> Hardware:
    device.fit_threads(setup.threads)
    size, examples = (SIZES["5m"], 2) if target.type == "cpu" else (SIZES["40m"], 4)
    net, tokens = (
        Llama(size).to(target),
        torch.zeros(examples, size.context, dtype=torch.int64, device=target),
    )
    mode = compute_mode(target, net, setup.precision)

    def step(tokens: torch.Tensor = tokens) -> None:
        mode.apply(lambda model, batch: model(batch).mean(), net, tokens).backward()
        device.synchronise(target)

    step(tokens[:1, :16] if target.type == "cpu" else tokens)  # the first is slow
    step_s = timing.when_idle(timing.measure(step, device.TRIAL_S), step, target)
    flops = tokens.numel() * flops_per_token(size) / step_s
    return replace(untimed(target, setup), flops=flops, muon_flops=flops, is_here=True)
