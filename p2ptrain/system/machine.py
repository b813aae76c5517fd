"""The memory and the cores that this process may use, which in a container or a Slurm job are not the host's.

Docker, Kubernetes, notebook services and most clusters enforce their limits with Linux's control groups. The
files are described in the kernel's `admin-guide/cgroup-v2.rst` and `admin-guide/cgroup-v1/memory.rst`.
"""

import contextlib
import math
import os
import sys
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import psutil

GROUPS = Path("/sys/fs/cgroup")
OWN_GROUPS = Path("/proc/self/cgroup")

MEMORY_FILES = (
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.high", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)
"""A limit, the use, and the part of that in `memory.stat` which is cache and can be freed: v2, then v1."""

MACOS_FILES_MAX = 10_240
"""macOS reports no hard limit, but may refuse more than its OPEN_MAX."""


class Memory(NamedTuple):
    """In bytes. `is_limited` says that `total` is less than the host has."""

    total: int
    available: int
    is_limited: bool = False


def memory() -> Memory:
    host = psutil.virtual_memory()
    limits = [one for one in (*_group_memory(), *_slurm_memory()) if one.total < host.total]
    total = min((one.total for one in limits), default=host.total)
    available = min([host.available, *(one.available for one in limits)])
    return Memory(total, max(0, available), is_limited=bool(limits))


def allow_open_files(wanted: int) -> int:
    """Raise this process's limit on open files and sockets as far as allowed. Return it, up to `wanted`."""
    if sys.platform == "win32":
        return wanted
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft, hard = (wanted if one == resource.RLIM_INFINITY else min(one, wanted) for one in limits)
    for tried in (hard, min(hard, MACOS_FILES_MAX)):
        if soft < tried:
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (tried, limits[1]))
                return tried
    return soft


def cores() -> int:
    """Return how many threads can compute at once. With more, a quota stalls them all in turn."""
    limits = [os.process_cpu_count() or 1, *_group_cores(), _slurm_cores()]
    return max(1, math.floor(min(one for one in limits if one)))


def _group_memory() -> Iterator[Memory]:
    for folder in _groups("memory"):
        for limit_file, use_file, cache in MEMORY_FILES:
            if limit := _number(_read(folder / limit_file)):
                counts = dict(line.partition(" ")[::2] for line in _read(folder / "memory.stat").splitlines())
                used = _number(_read(folder / use_file)) - _number(counts.get(cache, ""))
                yield Memory(limit, limit - max(0, used))


def _group_cores() -> Iterator[float]:
    for folder in _groups("cpu"):
        quota, _, period = _read(folder / "cpu.max").partition(" ")
        quota = quota or _read(folder / "cpu.cfs_quota_us")
        period = period or _read(folder / "cpu.cfs_period_us")
        if _number(period):
            yield _number(quota) / _number(period)


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's group and of those above it, since each may set a limit.

    A container often sees the host's name for its group, but has that group mounted as the root.
    """
    for line in _read(OWN_GROUPS).splitlines():
        _, _, rest = line.partition(":")
        controllers, _, name = rest.partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        # v1 mounts a hierarchy under all its controllers' names, such as `cpu,cpuacct`, usually with links.
        mounts = {GROUPS / controllers, GROUPS / controller} if controllers else {GROUPS}
        group = PurePosixPath(name.lstrip("/"))
        levels = [one for one in (group, *group.parents) if ".." not in one.parts]
        yield from (mount / level for mount in mounts for level in levels)


def _slurm_memory() -> Iterator[Memory]:
    """A cluster without control groups ends a job that takes more than it asked for. Slurm counts in MiB."""
    per_core = _variable("SLURM_MEM_PER_CPU") * (_variable("SLURM_CPUS_ON_NODE") or _slurm_cores())
    if total := (_variable("SLURM_MEM_PER_NODE") or per_core) << 20:
        yield Memory(total, total - psutil.Process().memory_info().rss)


def _slurm_cores() -> int:
    return _variable("SLURM_CPUS_PER_TASK") or _variable("SLURM_CPUS_ON_NODE")


def _variable(name: str) -> int:
    return _number(os.environ.get(name, ""))


def _number(text: str) -> int:
    """Return 0 for all that means no limit: nothing, `max` and -1."""
    return int(text) if text.isdecimal() else 0


def _read(file: Path) -> str:
    try:
        return file.read_text("ascii", "replace").strip()
    except OSError:
        return ""
