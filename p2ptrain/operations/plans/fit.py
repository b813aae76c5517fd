"""Tells somebody who joins if this computer has too little memory, before anything is downloaded."""

from collections.abc import Sequence

from p2ptrain.daemon.doctor.gpu import TorchProbe
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.config import Config
from p2ptrain.operations.frontend import waiting
from p2ptrain.planning.needs import Needs, needs_of
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.system import machine
from p2ptrain.trainer.gpu_room import has_windows_driver, usable_bytes
from p2ptrain.trainer.process.hardware import GpuInfo, ProbeRequest, ProbeStep, torch_names

SMALL_BYTES = 500 * 10**6
"""A model that needs less fits any computer that runs torch, which is then not worth the wait."""

SYSTEM_BYTES = 2 * 10**9
"""Of RAM, for the operating system and its desktop (guess)."""

PROBE_S: Seconds = 60.0
"""The first import of torch is slow, above all beside a virus scanner."""


def shortages(manifest: Manifest, config: Config) -> list[str]:
    """Return a sentence for each kind of memory that is too small to train."""
    needs = needs_of(manifest)
    if needs is None or needs.gpu < SMALL_BYTES or config.role in ("keeper", "relay"):
        return []
    device = torch_names(config.training.device)
    if device == "cpu":
        return compare(needs, (), config)
    with waiting("checking this computer's memory"):
        found = TorchProbe(ProbeRequest(device), timeout_s=PROBE_S).finish()
    if found.stage < ProbeStep.DEVICES:  # `doctor` and the trainer explain a broken torch
        return []
    return compare(needs, _in_use(found.gpus, device), config)


def _in_use(gpus: Sequence[GpuInfo], device: str) -> list[GpuInfo]:
    """Return the GPUs that this device setting would train on.

    An Apple GPU has no memory of its own, so it counts as none.
    """
    working = {f"cuda:{at}": one for at, one in enumerate(gpus) if one.total_bytes}
    named = [one for place, one in working.items() if device == "cuda:all" or place in device.split(",")]
    return named or list(working.values())[:1]


def compare(needs: Needs, gpus: Sequence[GpuInfo], config: Config) -> list[str]:
    found = []
    limits = config.limits
    for gpu in gpus:
        room = usable_bytes(gpu.total_bytes, limits.gpu_memory, on_windows=has_windows_driver())
        if room < needs.gpu:
            owner = "limits.gpu_memory allows" if room == limits.gpu_memory else f"this {gpu.name} can spare"
            found.append(
                f"training needs {human_bytes(needs.gpu)} of GPU memory, and {owner} {human_bytes(room)}"
            )

    memory = machine.memory()
    # The system and its desktop are outside a container's limit.
    room = memory.total if memory.is_limited else max(0, memory.total - SYSTEM_BYTES)
    owner = "this container or job may use" if memory.is_limited else "this computer can spare"
    if not gpus and 0 < limits.memory < room:
        room = limits.memory
        owner = "limits.memory allows"
    needed = needs.ram - needs.base if gpus else needs.ram_alone
    if room < needed:
        found.append(f"training needs about {human_bytes(needed)} of RAM, and {owner} {human_bytes(room)}")
    return found
