"""The battery sensor for `policy.battery_rule`. It ignores the batteries of mice, gamepads and pens."""

import sys
from pathlib import Path

import psutil

SUPPLIES = Path("/sys/class/power_supply")

PERIPHERALS = ("hid", "wacom", "ps-controller", "sony_controller", "nintendo", "gip", "xpad")
"""Name prefixes of peripherals, since not every driver sets `scope`."""


def read_battery() -> tuple[bool | None, float | None]:
    """Return whether the computer is on battery, and its charge from 0 to 1. None means unknown."""
    return of_linux(SUPPLIES) if sys.platform == "linux" else of_psutil()


def of_psutil() -> tuple[bool | None, float | None]:
    """Read the battery on macOS or Windows. On Linux, psutil would accept any supply named `battery`."""
    try:
        state = psutil.sensors_battery()
    except (AttributeError, OSError, ValueError, NotImplementedError, psutil.Error):
        return None, None
    if state is None:
        return False, None
    on_battery = None if state.power_plugged is None else not state.power_plugged
    return on_battery, state.percent / 100 if state.percent <= 100 else None  # Windows: 255 is unknown


def of_linux(supplies: Path) -> tuple[bool | None, float | None]:
    """Read the kernel's power supply class."""
    own = [
        one
        for one in sorted(supplies.glob("*"))
        if not one.name.lower().startswith(PERIPHERALS) and _read(one / "scope") != "device"
    ]
    bays = [one for one in own if _read(one / "type") == "battery" or one.name.startswith("BAT")]
    batteries = [one for one in bays if _read(one / "present") != "0"]
    if not batteries:
        return False, None
    percents = [int(text) for one in batteries if (text := _read(one / "capacity")).isdecimal()]
    charge = min(1.0, sum(percents) / len(percents) / 100) if percents else None
    plugs = {_read(one / "online") for one in own if one not in bays} - {""}
    states = {_read(one / "status") for one in batteries}
    if plugs - {"0"} or "charging" in states:
        return False, charge
    if "discharging" in states or plugs:
        return True, charge
    return (False if states & {"full", "not charging"} else None), charge


def _read(file: Path) -> str:
    try:
        return file.read_text("ascii", "replace").strip().lower()
    except OSError:
        return ""
