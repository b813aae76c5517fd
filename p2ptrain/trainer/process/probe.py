"""A subprocess that probes torch, its devices, a task and its data.

It reads a JSON `ProbeRequest` from stdin and writes a `ProbeResult` line after each stage, so a caller that
times out knows how far it got.
"""

import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import SHARED
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.hardware import GpuInfo, ProbeRequest, ProbeResult, ProbeStep
from p2ptrain.trainer.process.messages import take_pipes
from p2ptrain.trainer.task import LINE_CHARS_MAX, find

if TYPE_CHECKING:
    import torch


def probe(request: ProbeRequest, report: Callable[[ProbeResult], None]) -> None:
    """Report after each stage. A broken installation or task may raise any exception in between."""
    report(ProbeResult())
    import torch

    cuda, hip = torch.version.cuda or "", getattr(torch.version, "hip", None) or ""
    found = ProbeResult(ProbeStep.TORCH, str(torch.__version__), cuda, hip)
    report(found)
    found = _devices(found, request.device)
    report(found)
    if request.task:
        _task(found, request, report)


def _devices(found: ProbeResult, request: str) -> ProbeResult:
    from p2ptrain.trainer.device import choose_all, describe, fit_threads, gpus

    fit_threads()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        infos = () if request == "cpu" else tuple(map(_gpu, gpus()))
        try:
            chosen, problem = describe(choose_all(request)[0]), ""
        except P2PTrainError as error:
            chosen, problem = "", error.message
    problem = problem or "; ".join(str(one.message) for one in caught)[:LINE_CHARS_MAX]
    return replace(found, stage=ProbeStep.DEVICES, gpus=infos, chosen=chosen, trouble=problem)


def _gpu(device: torch.device) -> GpuInfo:
    import torch

    from p2ptrain.trainer.device import device_error
    from p2ptrain.trainer.training.memory import unused_bytes

    why = device_error(device)
    if device.type == "mps":
        return GpuInfo("Apple GPU", trouble=why)
    free, total = (0, 0) if why else (unused_bytes(device), torch.cuda.mem_get_info(device)[1])
    return GpuInfo(
        torch.cuda.get_device_name(device), total, free, why, torch.cuda.get_device_capability(device)
    )


def _task(found: ProbeResult, request: ProbeRequest, report: Callable[[ProbeResult], None]) -> None:
    from p2ptrain.trainer.data.loader import load

    folders.use(request.data)
    folders.set_user_data(request.own_data)
    swarm_files.use(request.file_folder)
    try:
        task = find(request.task, request.format)
        config = task.configure(request.task_config)
    except P2PTrainError as error:
        report(replace(found, stage=ProbeStep.TASK, task_error=str(error)))
        return
    found = replace(found, stage=ProbeStep.TASK, task_version=task.version)
    report(found)
    if request.task_config.get("data") == SHARED:  # `doctor` checks that without torch
        return
    try:
        found = replace(found, examples=len(load(task, config, "train")))
    except P2PTrainError as error:
        found = replace(found, data_error=str(error))
    report(replace(found, stage=ProbeStep.DATA))


def main() -> None:
    """Reply on the real stdout. Anything that tasks print goes to stderr."""
    reading, writing = take_pipes()

    def report(found: ProbeResult) -> None:
        writing.write(msgspec.json.encode(found) + b"\n")
        writing.flush()

    probe(msgspec.json.decode(reading.read(), type=ProbeRequest), report)


if __name__ == "__main__":
    main()
