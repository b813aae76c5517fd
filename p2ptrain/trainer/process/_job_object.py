"""Makes Windows end all that a process has started, such as compilers, when that process ends.

Killing children one by one misses those that are just starting, and a process that is killed cannot do it.
Source: https://learn.microsoft.com/windows/win32/procthread/job-objects
"""

import ctypes
import sys

EXTENDED_LIMIT_INFORMATION = 9
KILL_ON_JOB_CLOSE = 0x2000
BREAKAWAY_OK = 0x0800
"""Lets a task start a program that is meant to stay, with CREATE_BREAKAWAY_FROM_JOB."""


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


def end_children_at_exit() -> None:
    """Put this process and its later descendants into a job object, on Windows.

    A refusal is ignored, since training does not depend on it.
    """
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        kernel.CreateJobObjectW.restype = ctypes.c_void_p
        kernel.GetCurrentProcess.restype = ctypes.c_void_p
        # The only handle stays open. Windows closes it when this process ends, however that happens.
        job = ctypes.c_void_p(kernel.CreateJobObjectW(None, None))
        limits = ExtendedLimits(BasicLimits(flags=KILL_ON_JOB_CLOSE | BREAKAWAY_OK))
        size = ctypes.sizeof(limits)
        if kernel.SetInformationJobObject(job, EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), size):
            kernel.AssignProcessToJobObject(job, ctypes.c_void_p(kernel.GetCurrentProcess()))
