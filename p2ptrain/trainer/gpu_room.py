"""How much of a GPU's memory training may use. Does not import torch, so that `join` can ask too."""

import platform
import sys

from p2ptrain.protocol.limits import MIB

DESKTOP_BYTES = 10**9
"""Stays free on a GPU, beyond what other programs hold. A desktop can crash on a full one."""

WINDOWS_BYTES = 1088 * MIB
"""Never offered to a program: llama.cpp's logs show 7,099 of an RTX 4060's 8,187 MiB."""

DRIVER_BYTES = 300 * MIB
"""The same on Linux, where only CUDA's own context is missing (guess)."""


def has_windows_driver() -> bool:
    return sys.platform == "win32" or "microsoft" in platform.release().lower()


def desktop_bytes(free_bytes: int) -> int:
    """Leave less of a nearly full GPU, so that a small model can still train."""
    return min(DESKTOP_BYTES, free_bytes // 4)


def usable_bytes(total_bytes: int, limit_bytes: int = 0, *, on_windows: bool) -> int:
    """Return the room for training while no game runs. A user's limit replaces the desktop's share."""
    free = total_bytes - min(WINDOWS_BYTES if on_windows else DRIVER_BYTES, total_bytes // 4)
    return min(limit_bytes, free) if limit_bytes else free - desktop_bytes(free)
