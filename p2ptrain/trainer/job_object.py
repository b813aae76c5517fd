"""Makes Windows end a process's compilers when that process ends, and leaves its other programs alone.

Killing children one by one misses those that are just starting, and a process that is killed cannot do it.
Source: https://learn.microsoft.com/windows/win32/procthread/job-objects
"""

import ctypes
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

EXTENDED_LIMIT_INFORMATION = 9
KILL_ON_JOB_CLOSE = 0x2000
BREAKAWAY_OK = 0x0800
"""A new process joins the job unless it asks not to. Without this, asking would be an error."""

SILENT_BREAKAWAY_OK = 0x1000
"""No new process joins the job."""


class BasicLimits(ctypes.Structure):
    """JOBOBJECT_BASIC_LIMIT_INFORMATION."""

    _fields_ = (
        ("user_times", ctypes.c_int64 * 2),
        ("flags", ctypes.c_uint32),
        ("working_set_sizes", ctypes.c_size_t * 2),
        ("active_processes", ctypes.c_uint32),
        ("affinity", ctypes.c_size_t),
        ("priority_class", ctypes.c_uint32),
        ("scheduling_class", ctypes.c_uint32),
    )


class ExtendedLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION."""

    _fields_ = (
        ("basic", BasicLimits),
        ("io_counters", ctypes.c_uint64 * 6),
        ("memory_sizes", ctypes.c_size_t * 4),
    )


@contextmanager
def ending_children_at_exit() -> Iterator[None]:
    """Have the programs that start within this block end with this process. Does nothing except on Windows.

    A refusal is ignored, since training does not depend on it.
    """
    try:
        _set_breakaway(BREAKAWAY_OK)
        yield
    finally:
        _set_breakaway(BREAKAWAY_OK | SILENT_BREAKAWAY_OK)


def _set_breakaway(flags: int) -> None:
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        limits = ExtendedLimits(BasicLimits(flags=KILL_ON_JOB_CLOSE | flags))
        size = ctypes.sizeof(limits)
        kernel.SetInformationJobObject(_own_job(), EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), size)


@cache
def _own_job() -> ctypes.c_void_p:
    """Put this process into a new job, and return its only handle.

    That stays open. Windows closes it when this process ends, however that happens.
    """
    job = ctypes.c_void_p()
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        kernel.CreateJobObjectW.restype = ctypes.c_void_p
        kernel.GetCurrentProcess.restype = ctypes.c_void_p
        job.value = kernel.CreateJobObjectW(None, None)
        kernel.AssignProcessToJobObject(job, ctypes.c_void_p(kernel.GetCurrentProcess()))
    return job
