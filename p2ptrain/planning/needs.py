"""The memory that a member needs, from the manifest alone. Needs no torch."""

from typing import NamedTuple

from p2ptrain.planning import rounds
from p2ptrain.planning.costs import Costs
from p2ptrain.protocol.manifest import Manifest

PROGRAM_BYTES = 1.5e9
"""The daemon, and a trainer with CUDA's libraries and the compiler (measured)."""

COPY_BYTES = 8
"""Per parameter, in RAM: weights that are mixed or fetched, or adapters that are merged for an export."""

STATE_BYTES = 4
"""Per parameter: the optimiser's state that a small GPU leaves to the RAM, or a new model in its place."""


class Needs(NamedTuple):
    """The memory that a member needs.

    In bytes: the least GPU memory, the RAM beside it, and the RAM for training without a GPU.

    base: the part of `ram` that a frozen base takes. Training on a GPU can do without it.
    """

    gpu: int
    ram: int
    ram_alone: int
    base: int = 0


def needs_of(manifest: Manifest) -> Needs | None:
    """Return None without a plan, and for a pipeline, whose members take as many layers as they can hold."""
    plan = manifest.plan
    if plan is None or manifest.strategy == "pipeline":
        return None
    # For a plan that does not say: weights, gradient and the usual optimiser.
    gpu = plan.gpu_bytes_min or (16 if manifest.task_config.get("model") else 11) * plan.parameters
    has_rounds, has_adapters = manifest.strategy == "diloco", bool(manifest.task_config.get("lora"))
    copies = rounds.MEMORY_BYTES * has_rounds + COPY_BYTES * (has_adapters or not has_rounds)
    ram = round(PROGRAM_BYTES + (copies + STATE_BYTES * (manifest.task == "text")) * plan.parameters)
    # A frozen base passes through RAM on its way to the GPU, and `export` and `swarm next` hold it there.
    base = Costs(manifest).base_bytes * has_adapters
    return Needs(gpu, ram + base, ram + base + gpu, base)
