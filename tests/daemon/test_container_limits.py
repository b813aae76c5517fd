"""The memory and cores of a container or a Slurm job, from stand-ins for the kernel's files."""

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2ptrain.daemon.doctor import computer
from p2ptrain.daemon.resources.sensors.reader import cpu
from p2ptrain.home.config import Config
from p2ptrain.operations.plans import fit
from p2ptrain.planning.needs import Needs
from p2ptrain.system import machine

GB = 10**9
Enter = Callable[[str, dict[str, object]], None]


@pytest.fixture
def enter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Enter:
    """Put this process into control groups, on a host with 48 cores for it and 200 of 256 GB available."""
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=256 * GB, available=200 * GB))
    monkeypatch.setattr(os, "process_cpu_count", lambda: 48)
    monkeypatch.setattr(machine, "GROUPS", tmp_path)
    monkeypatch.setattr(machine, "OWN_GROUPS", tmp_path / "own")
    for name in [one for one in os.environ if one.startswith("SLURM_")]:
        monkeypatch.delenv(name)

    def write(own: str, files: dict[str, object]) -> None:
        for name, content in {"own": own, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{content}\n")

    return write


LAYOUTS = {
    "v2 in a container": (
        "0::/",
        {
            "memory.max": 6 * GB,
            "memory.high": "max",
            "memory.current": 5 * GB,
            "memory.stat": f"anon 1\ninactive_file {3 * GB}",
            "cpu.max": "350000 100000",
        },
    ),
    "v2 with the limit on the job above": (
        "0::/slurm/job_7/step_0",
        {
            "slurm/job_7/step_0/memory.max": "max",
            "slurm/job_7/step_0/cpu.max": "max 100000",
            "slurm/job_7/memory.max": 6 * GB,
            "slurm/job_7/memory.current": 2 * GB,
            "slurm/job_7/cpu.max": "150000 50000",
            "slurm/memory.max": 100 * GB,
            "slurm/job_8/memory.max": GB,
        },
    ),
    "v1 with the host's name for the group": (
        "5:cpuset:/other\n4:memory:/docker/abc\n3:cpu,cpuacct:/docker/abc\n0::/",
        {
            "memory/memory.limit_in_bytes": 6 * GB,
            "memory/memory.usage_in_bytes": 3 * GB,
            "memory/memory.stat": f"inactive_file 5\ntotal_inactive_file {GB}",
            "cpu,cpuacct/cpu.cfs_quota_us": 300000,
            "cpu,cpuacct/cpu.cfs_period_us": 100000,
        },
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_groups_limits_replace_the_hosts(enter: Enter, layout: str) -> None:
    enter(*LAYOUTS[layout])
    assert (machine.memory(), machine.cores()) == ((6 * GB, 4 * GB, True), 3)
    assert "4.0 GB of 6.0 GB" in computer.memory().seen
    assert (cpu().memory_used, cpu().memory_total) == (2 * GB, 6 * GB)


def test_a_group_without_limits_leaves_the_hosts(enter: Enter) -> None:
    assert machine.memory() == (256 * GB, 200 * GB, False)  # as on Windows
    unlimited = {"memory/memory.limit_in_bytes": 2**63 - 4096, "cpu/cpu.cfs_quota_us": -1}
    enter("4:memory:/\n3:cpu:/\nnonsense", unlimited | {"cpu/cpu.cfs_period_us": 100000})
    assert (machine.memory(), machine.cores()) == ((256 * GB, 200 * GB, False), 48)


def test_half_a_core_is_one_thread(enter: Enter) -> None:
    enter("0::/", {"cpu.max": "50000 100000"})
    assert machine.cores() == 1


@pytest.mark.usefixtures("enter")
@pytest.mark.parametrize("memory", [("SLURM_MEM_PER_NODE", "8192"), ("SLURM_MEM_PER_CPU", "2048")])
def test_a_slurm_job_without_groups_keeps_to_its_request(
    monkeypatch: pytest.MonkeyPatch, memory: tuple[str, str]
) -> None:
    monkeypatch.setenv(*memory)
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "4")
    assert (machine.memory().total, machine.cores()) == (8 << 30, 4)
    assert machine.memory().available < 8 << 30


def test_joining_compares_a_models_needs_with_the_containers_limit(enter: Enter) -> None:
    enter(*LAYOUTS["v2 in a container"])
    fits, too_large = (Needs(**dict.fromkeys(Needs._fields, size)) for size in (GB, 7 * GB))
    assert fit.compare(fits, (), Config()) == []
    assert "this container or job may use 6" in fit.compare(too_large, (), Config())[0]


def test_a_trainer_takes_no_more_threads_than_the_quota(
    enter: Enter, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    from p2ptrain.trainer import learner
    from p2ptrain.trainer.process.messages import Setup

    enter(*LAYOUTS["v2 in a container"])
    chosen: list[int] = []
    monkeypatch.setattr(torch, "get_num_threads", lambda: chosen[-1] if chosen else 32)
    monkeypatch.setattr(torch, "set_num_threads", chosen.append)
    learner.parts_of_task(Setup(task="digits", device="cpu"))
    assert chosen == [3]
