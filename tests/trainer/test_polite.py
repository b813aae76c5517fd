"""Training beside a desktop: memory, rests, precision, sleep and idle cards."""

import ctypes
import os
import struct
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from p2ptrain.protocol.effects import Train
from p2ptrain.trainer import device
from p2ptrain.trainer.process import power_throttling
from p2ptrain.trainer.process.duty import Pulse, WorkClock
from p2ptrain.trainer.training import decoder, memory
from p2ptrain.trainer.training.precision import fastest_precision
from tests.daemon.fake_nvml import Driver
from tests.trainer.fake_gpu import Gpu, plugged_in
from tests.trainer.tiny_gpt import tuned

GB = 10**9


@pytest.mark.parametrize(
    ("others", "held", "limit", "allowed"), [(1, 0, 0, 6), (1, 4, 0, 6), (3.5, 4, 0, 4), (0, 0, 7.5, 7.5)]
)
def test_a_card_keeps_a_gigabyte_unless_the_user_sets_a_limit(others, held, limit, allowed):
    with plugged_in(Gpu(memory=8 * GB)) as gpu:
        gpu.taken, gpu.used = others * GB, held * GB
        memory.limit_gpu_memory(gpu.device, limit * GB)
        assert 8 * gpu.fraction == pytest.approx(allowed)


@pytest.mark.parametrize(
    ("has_nvml", "others", "limit", "allowed"),
    [(True, 5, 0, 6), (True, 5, 10, 6.65), (True, 0, 0, 10), (False, 5, 0, 10)],
)
def test_on_windows_the_limit_counts_other_programs_too(monkeypatch, has_nvml, others, limit, allowed):
    """CUDA leaves them out there. Source: https://github.com/ROCm/librocdxg/issues/57"""
    driver = Driver()
    driver.works = has_nvml
    driver.nvmlDeviceGetMemoryInfo = {"GPU-1": SimpleNamespace(free=(12 - others) * GB)}.get
    monkeypatch.setitem(sys.modules, "pynvml", driver)
    monkeypatch.setattr(memory, "pages_gpu_memory", lambda: True)
    with plugged_in(Gpu(memory=12 * GB)) as gpu, monkeypatch.context() as windows:
        windows.setattr(torch.cuda, "mem_get_info", lambda _: (11 * GB, 12 * GB))
        memory.limit_gpu_memory(gpu.device, limit * GB)
        assert 12 * gpu.fraction == pytest.approx(allowed)
        assert memory.free_bytes(gpu.device) == pytest.approx(allowed * GB)


@pytest.mark.parametrize(("system", "calls"), [("win32", 1), ("linux", 0)])
def test_windows_is_told_not_to_throttle_the_trainer(monkeypatch, system, calls):
    """Source: Microsoft's page on PROCESS_POWER_THROTTLING_STATE, in processthreadsapi.h."""
    asked = []
    kernel = Mock(**{"GetCurrentProcess.return_value": -1})
    kernel.SetProcessInformation = lambda process, kind, state, size: asked.append(
        (process.value, kind, struct.unpack("3I", ctypes.string_at(state, size)))
    )
    monkeypatch.setattr(ctypes, "WinDLL", lambda _: kernel, raising=False)
    monkeypatch.setattr(power_throttling, "sys", SimpleNamespace(platform=system))
    power_throttling.opt_out()
    assert asked == calls * [(ctypes.c_void_p(-1).value, 4, (1, 1, 0))]


@pytest.mark.parametrize(
    ("architecture", "precision"),
    [("gfx1030", "fp16"), ("gfx906:sramecc+:xnack-", "fp16"), ("gfx90a", "bf16"), ("gfx1100", "bf16")],
)
def test_an_amd_card_gets_a_precision_that_it_has(monkeypatch, architecture, precision):
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr(
        torch.cuda, "get_device_properties", lambda _: SimpleNamespace(gcnArchName=architecture)
    )
    assert fastest_precision(torch.device("cuda")) == precision


def test_a_card_that_must_rest_takes_small_micro_batches_meanwhile(gpt):
    with plugged_in(Gpu()):
        one, rests = tuned(gpt(task_config={"context": 64}), lambda trainer: 0.35), []
        one.rest_with(lambda: rests.append(0))
        while not one.tuner.is_settled:
            one.perform(Train(1))
        for burst_s, count in ((0.1, 4), (float("inf"), 2)):
            rests.clear()
            one.tuner.burst_s = burst_s
            one.perform(Train(1))
            assert len(rests) == count


@pytest.mark.parametrize("spec", [None, "triton-windows"])
@pytest.mark.parametrize("capability", [(6, 1), (7, 5)])
def test_the_extra_is_advised_only_where_triton_would_help(monkeypatch, spec, capability):
    monkeypatch.setattr(decoder, "find_spec", {"triton": spec}.get)
    with plugged_in(Gpu(capability=capability)) as gpu:
        obstacle = decoder.compiling_obstacle(gpu.device)
    assert (obstacle == "") == (capability == (7, 5) and bool(spec))
    assert ("extra `gpu`" in obstacle) == (capability == (7, 5) and not spec)


def test_a_command_says_where_compiled_code_goes_before_torch_is_imported():
    script = (
        "from p2ptrain.cli.main import main; from p2ptrain.system import caches\n"
        "def show(): from torch._inductor.runtime.cache_dir_utils import cache_dir; "
        "print(cache_dir() == str(caches.path() / 'compiled'))\n"
        "try: main()\nfinally: show()"
    )
    environment = {name: one for name, one in os.environ.items() if not name.startswith("TORCHINDUCTOR")}
    printed = subprocess.check_output([sys.executable, "-c", script, "--version"], env=environment, text=True)
    assert printed.split()[-1] == "True"


def test_a_second_card_is_named_unless_the_user_chose(monkeypatch):
    with plugged_in(Gpu()) as gpu:
        assert not device.unused_gpu("auto", gpu.device)
        monkeypatch.setattr(device, "gpus", lambda: [gpu.device, torch.device("cuda:1")])
        assert "cuda:1 (Fake GPU, 8 GiB) is idle" in device.unused_gpu("auto", gpu.device)
        assert not device.unused_gpu("cuda:0", gpu.device)


def test_neither_a_night_asleep_nor_a_rest_counts_as_work():
    now = 0.0
    clock = WorkClock(lambda: now)
    now += 2
    with clock.stopped():
        now += 5
    now += 1
    assert clock() == 3
    now += 8 * 3600
    assert clock() == 3


def test_a_long_rest_is_no_stall_but_a_hung_step_is():
    now = 0.0
    pulse = Pulse(lambda: now)
    pulse.beat(rest_s=100)
    now += 120
    assert not pulse.trouble()
    now += 60
    assert "no step" in pulse.trouble()
    assert not pulse.trouble(is_explained=True), "compiling is called a stall"
    pulse.starve()
    assert "data" in pulse.trouble()
    pulse.beat()
    assert not pulse.trouble()
