"""Windows. Written by Microsoft's documentation and tested with faked answers, not on a real one.

macOS. Written by Apple's documentation and tested with answers of its tools, not on a Mac.

Linux: every desktop says in its own way when it was used; NetworkManager knows what a network costs.
"""

import ctypes
import os
import re
from collections.abc import Callable
from ctypes import byref, c_int, c_ubyte, c_uint32
from math import inf
from pathlib import Path
from time import monotonic
from typing import Any

import msgspec

from p2ptrain.daemon.resources.readings import Holder, Run, newest_read_s, run
from p2ptrain.daemon.resources.sensors.wayland import Wayland
from p2ptrain.daemon.resources.sensors.x11 import X11
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.protocol.types import Seconds

SEARCH_EVERY_S: Seconds = 60.0
"""Somebody may log in later."""

INHIBIT = ("systemd-inhibit", "--what=idle:sleep", "--who=p2ptrain", "--why=training", "cat")
"""Who closes the lid puts the computer to sleep nevertheless: logind asks others about that."""

LINUX_METERED = {1: True, 2: False, 3: True, 4: False}
"""NetworkManager's NMMetered: yes, no, and the same as it concludes from the connection; 0 is unknown."""


class Linux:
    """See `System`.

    Args:
        run: starts a tool.
        wayland, x11: ask a compositor and an X server.
        devices: where terminals are.
    """

    def __init__(
        self,
        run: Run = run,
        wayland: Wayland | None = None,
        x11: X11 | None = None,
        devices: Path = Path("/dev"),
    ) -> None:
        self._run, self._devices = run, devices
        self._wayland, self._x11 = wayland or Wayland(), x11 or X11()
        self._way: Callable[[], Seconds | None] | None = None
        self._searched: Seconds = -inf
        self._hinted = False
        self._awake = Holder(*INHIBIT)

    def screen_idle_s(self) -> Seconds | None:
        """Ask the desktop that answered last; without one, look for one now and then."""
        idle = self._way() if self._way else None
        if idle is None and monotonic() - self._searched >= SEARCH_EVERY_S:
            self._searched, self._way = monotonic(), None
            for way in (self._ask_gnome, self._ask_wayland, self._ask_x11, self._ask_logind):
                idle = way()
                if idle is not None:
                    self._way = way
                    break
        return idle

    def terminal_idle_s(self) -> Seconds:
        """Return when somebody typed at the console, in a window or over SSH."""
        return newest_read_s(self._devices, ("pts/[0-9]*", "tty[1-9]*"))

    def metered(self) -> bool | None:
        """Ask NetworkManager."""
        name = "org.freedesktop.NetworkManager"
        answer = self._ask_bus(
            "--system", "get-property", name, f"/{name.replace('.', '/')}", name, "Metered"
        )
        return LINUX_METERED.get(answer) if isinstance(answer, int) else None

    def stay_awake(self) -> str:
        """Ask logind."""
        return self._awake.hold()

    def may_sleep(self) -> None:
        """Withdraw that."""
        self._awake.release()

    # -- desktops ------------------------------------------------------------------------------------

    def _ask_gnome(self) -> Seconds | None:
        name, place = "org.gnome.Mutter.IdleMonitor", "/org/gnome/Mutter/IdleMonitor/Core"
        answer = self._ask_bus("--user", "call", name, place, name, "GetIdletime")
        return answer[0] / 1000 if isinstance(answer, list) and answer else None

    def _ask_wayland(self) -> Seconds | None:
        return self._wayland.idle_s(monotonic())

    def _ask_x11(self) -> Seconds | None:
        """On a Wayland desktop there is an X server too, which sees its own windows only."""
        return None if self._wayland.is_here else self._x11.idle_s()

    def _ask_logind(self) -> Seconds | None:
        """Many desktops never tell it: `not idle` means something only after it was `idle` once."""
        name, place = "org.freedesktop.login1", "/org/freedesktop/login1/session/auto"
        read = "--system", "get-property", name, place, f"{name}.Session"
        if self._ask_bus(*read, "IdleHint") is not True:
            return 0.0 if self._hinted else None
        since = self._ask_bus(*read, "IdleSinceHint")
        self._hinted = True
        return max(0.0, wall_clock().timestamp() - since / 1e6) if isinstance(since, int) else None

    def _ask_bus(self, *words: str) -> Any:
        """Return what a service says on D-Bus; None: nothing."""
        if words[0] == "--user" and not os.environ.get("XDG_RUNTIME_DIR"):
            return None
        text = self._run(["busctl", "--json=short", "--auto-start=no", *words])
        try:
            return msgspec.json.decode(text)["data"]
        except (msgspec.DecodeError, TypeError, KeyError):
            return None


class MacOS:
    """See `System`."""

    def __init__(self, run: Run = run, devices: Path = Path("/dev")) -> None:
        self._run, self._devices = run, devices
        self._awake = Holder("caffeinate", "-i", "cat")

    def screen_idle_s(self) -> Seconds | None:
        """Ask the driver of keyboards and mice, which counts in nanoseconds."""
        found = re.search(r'"HIDIdleTime" = (\d+)', self._run(["ioreg", "-c", "IOHIDSystem", "-d", "4"]))
        return int(found[1]) / 1e9 if found else None

    def terminal_idle_s(self) -> Seconds | None:
        """Windows of terminals count as well: whoever types there is at the keyboard anyway."""
        return newest_read_s(self._devices, ("ttys[0-9]*",)) if self._devices.exists() else inf

    def metered(self) -> None:
        """Only programs made with Apple's tools are told."""
        return

    def stay_awake(self) -> str:
        """Have Apple's tool say that something is going on; the screen may go dark."""
        return self._awake.hold()

    def may_sleep(self) -> None:
        """End it."""
        self._awake.release()


TICKS = 1 << 32
"""The system's count of milliseconds begins again after 49.7 days."""

FULL_SCREEN = (2, 3, 4)
"""QUNS_BUSY (a borderless window), _RUNNING_D3D_FULL_SCREEN, _PRESENTATION_MODE: a game, a film or a talk."""

WINDOWS_METERED = {1: False, 2: True, 3: True}
"""NL_NETWORK_CONNECTIVITY_COST_HINT: unrestricted, fixed, variable; 0 is unknown."""


ES_SYSTEM_REQUIRED = 1
"""Begins the time anew after which the system falls asleep; the screen may go dark."""


class LastInput(ctypes.Structure):
    """LASTINPUTINFO."""

    _fields_ = (("size", c_uint32), ("ticks", c_uint32))


class Connectivity(ctypes.Structure):
    """NL_NETWORK_CONNECTIVITY_HINT."""

    _fields_ = (("level", c_int), ("cost", c_int), *((name, c_ubyte) for name in ("near", "over", "roams")))


class Windows:
    """See `System`. libraries: gives the system's functions by the name of their library."""

    def __init__(self, libraries: Any = None) -> None:
        self._libraries = libraries or ctypes.windll  # type: ignore[attr-defined,unused-ignore]

    def screen_idle_s(self) -> Seconds | None:
        """Compare the time of the last input with now."""
        state = c_int()
        failed = self._libraries.shell32.SHQueryUserNotificationState(byref(state))
        if not failed and state.value in FULL_SCREEN:
            return 0.0
        last = LastInput(ctypes.sizeof(LastInput), 0)
        if not self._libraries.user32.GetLastInputInfo(byref(last)):
            return None
        now = int(self._libraries.kernel32.GetTickCount())
        return float((now - last.ticks) % TICKS / 1000)

    def terminal_idle_s(self) -> Seconds:
        """There are none that others use."""
        return inf

    def metered(self) -> bool | None:
        """Ask what the owner set for the network in use; Windows 10 of 2020 and later say it."""
        hint = Connectivity()
        try:
            failed = self._libraries.iphlpapi.GetNetworkConnectivityHint(byref(hint))
        except AttributeError:
            return None
        return None if failed else WINDOWS_METERED.get(hint.cost)

    def stay_awake(self) -> str:
        """Say that something is going on, for now."""
        done = self._libraries.kernel32.SetThreadExecutionState(ES_SYSTEM_REQUIRED)
        return "" if done else "Windows refuses"

    def may_sleep(self) -> None:
        """Say no more."""
