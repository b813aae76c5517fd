"""The sensors, on this computer and against recorded replies from other systems."""

import asyncio
import ctypes
import os
import shutil
import socket
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from p2ptrain.daemon.doctor import computer
from p2ptrain.daemon.resources.sensors import reader as sensors
from p2ptrain.daemon.resources.sensors import systems as module
from p2ptrain.daemon.resources.sensors.idle_time import X11, Wayland
from p2ptrain.daemon.resources.sensors.nvidia import Nvidia
from p2ptrain.daemon.resources.sensors.reader import SensorQuery, SystemSensors
from p2ptrain.daemon.resources.sensors.systems import Linux, MacOS, SleepInhibitor, Windows, run, this_system
from p2ptrain.home.config import Conditions
from p2ptrain.net.event_loop import in_daemon_thread
from tests.daemon.fake_nvml import CARD, PROGRAMS, Driver
from tests.systems import only_linux_has, windows_lacks

linux_only = only_linux_has("/proc, /dev/pts and shell scripts with names of their own")


# -- this computer -----------------------------------------------------------------------------------


def test_real_readings_are_plausible_or_unknown(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(100_000))
    reader = SystemSensors(tmp_path)
    for now in (0.0, 0.5, 100.0):
        found = reader.read(SensorQuery(("no such program", Path(os.sys.executable).name)), now)  # type: ignore[attr-defined]
        assert found.screen_idle_s is None or found.screen_idle_s >= 0
        assert found.metered in (None, False, True)
        assert found.on_battery in (None, False, True)
        assert 0 <= (found.cpu.busy or 0) <= 1
        assert 0 < (found.cpu.memory_used or 1) < (found.cpu.memory_total or 2)
        assert 100_000 <= (found.disk_used or 0) < 300_000
        assert (found.disk_free or 0) > 0


@linux_only
def test_terminal_input_is_detected() -> None:
    ours, theirs = os.openpty()
    try:
        os.write(ours, b"ls\n")
        assert os.read(theirs, 10) == b"ls\n"
        idle = this_system().terminal_idle_s()
        assert idle is not None
        assert idle < 60, "the kernel notes it within 8 s"
    finally:
        os.close(ours)
        os.close(theirs)


@linux_only
def test_a_program_is_found_by_its_name(tmp_path: Path) -> None:
    game = tmp_path / "A-Game"
    game.write_text("#!/bin/sh\nread answer\n")
    game.chmod(0o700)
    programs = sensors.Programs()
    assert programs.running(["a-game.EXE", "other"]) == ()
    with subprocess.Popen([game], stdin=subprocess.PIPE) as playing:
        while not programs.running(["a-game"]):
            assert playing.poll() is None
        assert programs.running(["a-game.EXE", "other"]) == ("a-game.EXE",)
        playing.communicate(b"\n")


def test_a_missing_or_failing_tool_gives_no_output() -> None:
    assert run(["no-such-tool-anywhere"]) == ""
    assert run(["false"]) == ""


@linux_only
def test_a_tool_keeps_the_computer_awake_until_it_is_released_or_this_process_ends() -> None:
    inhibitor = SleepInhibitor("sh", "-c", "cat; exit 1")
    assert [inhibitor.stay_awake(), inhibitor.stay_awake()] == ["", ""]
    held = [child for child in psutil.Process().children() if "cat; exit 1" in child.cmdline()]
    assert len(held) == 1
    inhibitor.may_sleep()
    assert not held[0].is_running()


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (("no-such-tool-anywhere",), "no-such-tool-anywhere: No such file"),
        (("sh", "-c", "echo denied >&2"), "sh: denied"),
    ],
)
@windows_lacks("sh")
def test_a_tool_that_cannot_keep_the_computer_awake_says_why(command: tuple[str, ...], why: str) -> None:
    inhibitor = SleepInhibitor(*command)
    while not inhibitor.stay_awake():  # the tool may be slow to exit
        pass
    assert inhibitor.stay_awake().startswith(why)
    inhibitor.may_sleep()


# -- Linux -------------------------------------------------------------------------------------------


class Desktop:
    """Replays `busctl` replies recorded on real desktops."""

    def __init__(self, **answers: str) -> None:
        self.answers, self.asked = answers, 0

    def run(self, command: Sequence[str]) -> str:
        self.asked += 1
        return self.answers.get(command[-1], "")


@pytest.fixture
def linux(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[Desktop], Linux]:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.delenv("DISPLAY", raising=False)
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    return lambda desktop: Linux(desktop.run, Wayland(), SimpleNamespace(idle_s=lambda: None), tmp_path)


@pytest.mark.parametrize(("value", "metered"), [(0, None), (1, True), (2, False), (3, True), (4, False)])
def test_network_manager(linux: Any, value: int, metered: bool | None) -> None:
    assert linux(Desktop(Metered=f'{{"type":"u","data":{value}}}')).metered() is metered


def test_a_missing_desktop_is_not_polled_repeatedly(linux: Any) -> None:
    desktop = Desktop()
    system = linux(desktop)
    assert [system.screen_idle_s() for _ in range(50)] == 50 * [None]
    assert desktop.asked < 5
    assert (system.metered(), system.terminal_idle_s()) == (None, inf)


def test_gnome(linux: Any) -> None:
    desktop = Desktop(GetIdletime='{"type":"t","data":[2912]}')
    system = linux(desktop)
    assert [system.screen_idle_s(), system.screen_idle_s()] == [2.912, 2.912]
    assert desktop.asked == 2


def test_a_new_desktop_is_found_after_the_clock_is_set_back(
    linux: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a dual-boot computer the clock can be hours ahead until it is synchronised."""
    monkeypatch.setattr(module, "SEARCH_EVERY_S", 0.0)
    desktop = Desktop()
    system = linux(desktop)
    assert system.screen_idle_s() is None
    monkeypatch.setattr(module, "wall_clock", lambda: datetime(2020, 1, 1, tzinfo=UTC))
    desktop.answers["GetIdletime"] = '{"type":"t","data":[2912]}'
    assert system.screen_idle_s() == 2.912


def test_an_idle_hint_that_is_never_set_is_ignored(linux: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """KDE never sets logind's idle hint, which does not mean that the user is present."""
    monkeypatch.setattr(module, "SEARCH_EVERY_S", 0.0)
    desktop = Desktop(IdleHint='{"type":"b","data":false}')
    system = linux(desktop)
    assert system.screen_idle_s() is None
    desktop.answers |= {
        "IdleHint": '{"type":"b","data":true}',
        "IdleSinceHint": '{"type":"t","data":1000000}',
    }
    assert system.screen_idle_s() > 10**9
    desktop.answers["IdleHint"] = '{"type":"b","data":false}'
    assert system.screen_idle_s() == 0


@pytest.mark.skipif(shutil.which("Xvfb") is None, reason="Xvfb is not installed")
def test_a_real_x_server_that_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    command = ["Xvfb", "-displayfd", "1", "-screen", "0", "320x240x8", "-nolisten", "tcp"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
        assert server.stdout is not None
        monkeypatch.setenv("DISPLAY", f":{server.stdout.readline().decode().strip()}")
        x11 = X11()
        first, second = x11.idle_s(), x11.idle_s()
        server.kill()
        server.wait()
        assert None not in (first, second)
        assert 0 <= first <= second
        assert (x11.idle_s(), x11.idle_s()) == (None, None)


@pytest.fixture
def compositor(tmp_path: Path) -> Iterator[Callable[[], socket.socket]]:
    """Listen like a Wayland compositor, and return a function that accepts the client."""
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(tmp_path / "wayland-0"))
        listening.listen()
        yield lambda: listening.accept()[0]


def event(sender: int, number: int, body: bytes = b"") -> bytes:
    return struct.pack("=II", sender, (8 + len(body)) << 16 | number) + body


def offer(number: int, name: bytes) -> bytes:
    text = struct.pack("=I", len(name) + 1) + name + b"\0"
    return event(2, 0, struct.pack("=I", number) + text + bytes(-len(text) % 4) + struct.pack("=I", 1))


@linux_only
@windows_lacks("Wayland")
def test_a_wayland_compositor(tmp_path: Path, compositor: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    monkeypatch.setattr("p2ptrain.daemon.resources.sensors.idle_time.COMPOSITOR_TIMEOUT_S", 10.0)
    wayland = Wayland(str(tmp_path))
    offers = offer(1, b"wl_shm") + offer(4, b"ext_idle_notifier_v1") + offer(9, b"wl_seat")  # as Sway
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(wayland.idle_s, 1000.0)
        server = compositor()
        server.sendall(offers + event(3, 0, bytes(4)))
        assert first.result() == 0.0
    with server:
        assert requests(server.recv(4096)) == [(1, 1), (1, 0), (2, 0), (2, 0), (5, 1)]
        server.sendall(event(4, 0, bytes(4)) + event(6, 0)[:5])
        assert wayland.idle_s(1004.0) == 0.0, "a partial event does not count"
        server.sendall(event(6, 0)[5:])
        assert wayland.idle_s(1006.0) == 5.0
        assert wayland.idle_s(1066.0) == 65.0
        server.sendall(event(6, 1))
        assert wayland.idle_s(1067.0) == 0.0
    assert wayland.idle_s(1068.0) is None


def requests(data: bytes) -> list[tuple[int, int]]:
    """Return the target and opcode of each Wayland request."""
    found: list[tuple[int, int]] = []
    while data:
        target, header = struct.unpack_from("=II", data)
        body, data = data[8 : header >> 16], data[header >> 16 :]
        (new_id,) = struct.unpack("=I", body[:4] if target == 5 else body[-4:])
        assert new_id == len(found) + 2, "new ids must be used in order"
        found.append((target, header & 0xFFFF))
    return found


# -- others ------------------------------------------------------------------------------------------


def test_macos(tmp_path: Path) -> None:
    """The sample is output from `ioreg -c IOHIDSystem -d 4`."""
    answer = '    |   "HIDServiceSupport" = Yes\n    |   "HIDIdleTime" = 4166916541\n'
    system = MacOS(lambda _: answer, tmp_path)
    assert system.screen_idle_s() == pytest.approx(4.167, abs=0.001)
    assert (MacOS(lambda _: "", tmp_path).screen_idle_s(), system.metered()) == (None, None)
    (tmp_path / "ttys004").touch()
    assert (system.terminal_idle_s() or 0) < 60


class Libraries(SimpleNamespace):
    """Fake Windows APIs, which write to their output arguments like the real ones."""

    def __init__(self, now: int, last: int, screen: int = 5, cost: int = 1, failed: int = 0) -> None:
        def fields(pointer: Any) -> Any:
            return ctypes.cast(pointer, ctypes.POINTER(ctypes.c_uint32))

        def notify(state: Any) -> int:
            fields(state)[0] = screen
            return failed

        def last_input(found: Any) -> int:
            assert fields(found)[0] == 8
            fields(found)[1] = last
            return int(not failed)

        def connectivity(hint: Any) -> int:
            fields(hint)[1] = cost
            return failed

        super().__init__(
            shell32=SimpleNamespace(SHQueryUserNotificationState=notify),
            user32=SimpleNamespace(GetLastInputInfo=last_input),
            kernel32=SimpleNamespace(
                GetTickCount=lambda: now, SetThreadExecutionState=lambda state: state == 1 and not failed
            ),
            iphlpapi=SimpleNamespace(GetNetworkConnectivityHint=connectivity),
        )


def test_windows() -> None:
    assert Windows(Libraries(now=90_000, last=30_000)).screen_idle_s() == 60.0
    assert Windows(Libraries(now=1_000, last=2**32 - 1_000)).screen_idle_s() == 2.0, "the counter wrapped"
    assert Windows(Libraries(now=-1_000, last=2**32 - 3_000)).screen_idle_s() == 2.0, "ctypes reads it signed"
    assert Windows(Libraries(now=90_000, last=30_000, screen=2)).screen_idle_s() == 0.0, (
        "a game fills the screen"
    )
    assert Windows(Libraries(0, 0, failed=1)).screen_idle_s() is None
    assert [bool(Windows(Libraries(0, 0, failed=one)).stay_awake()) for one in (0, 1)] == [False, True]
    assert [Windows(Libraries(0, 0, cost=cost)).metered() for cost in range(4)] == [None, False, True, True]
    old = Libraries(0, 0)
    old.iphlpapi = SimpleNamespace()
    assert Windows(old).metered() is None


# -- NVIDIA ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("samples", "computing", "other", "busy"),
    [
        ([], [7], "", 0.0),
        ([(7, 90)], [7], "", 0.0),
        ([(7, 50), (8, 45)], [7], "game.exe", 0.45),
        ([(7, 50), (9, 45)], [7, 9], "", 0.0),  # another daemon's trainer
        ([(7, 50), (404, 45)], [7], "", 0.0),  # gone already
        ([(1007, 90)], [1007], "", None),  # a container: these are host pids
    ],
)
def test_the_busiest_other_gpu_program_is_found(
    samples: Any, computing: Any, other: str, busy: float | None
) -> None:
    driver = Driver(samples, computing)
    nvidia = Nvidia(driver, PROGRAMS.get)
    gpu = nvidia.read(CARD, 7, 0.0)
    assert (gpu.other, gpu.other_busy) == (other, busy)
    assert (gpu.busy, gpu.temperature_c, gpu.power_w, gpu.memory_total) == (0.74, 61.0, None, 12 * 10**9)


def test_the_temperature_is_known_to_a_driver_that_has_only_the_newer_call() -> None:
    class Newest(Driver):
        def nvmldevicegettemperaturev(self, _: str, sensor: int) -> int:
            return 70

        def nvmldevicegettemperature(self, _: str, sensor: int) -> int:
            raise self.NVMLError(13)

    assert Nvidia(Newest(), PROGRAMS.get).read(CARD, 7, 0.0).temperature_c == 70.0


def test_a_game_is_still_detected_after_the_trainer_is_unloaded() -> None:
    driver = Driver([(8, 45)], computing=[8])
    nvidia = Nvidia(driver, PROGRAMS.get)
    assert nvidia.read(CARD, None, 0.0).other_busy is None
    driver.computing = [7, 8]
    nvidia.read(CARD, 7, 1.0)
    driver.computing = [8]
    assert nvidia.read(CARD, None, 2.0).other == "game.exe"


def test_only_new_gpu_samples_are_read() -> None:
    driver = Driver([(8, 45)])
    nvidia = Nvidia(driver, PROGRAMS.get)
    nvidia.read(CARD, 7, 0.0)
    nvidia.read(CARD, 7, 1.0)
    assert driver.since == 1008


def test_a_driver_loaded_later_is_found() -> None:
    driver = Driver()
    driver.works = False
    nvidia = Nvidia(driver, PROGRAMS.get)
    assert nvidia.read(CARD, 7, 0.0).busy is None
    driver.works = True
    assert nvidia.read(CARD, 7, 1.0).busy is None, "retries are rate-limited"
    assert nvidia.read(CARD, 7, 301.0).busy == 0.74


# -- doctor ------------------------------------------------------------------------------------------


def test_doctor_reports_unavailable_sensors() -> None:
    assert "2 m ago" in computer.use(Conditions(), 120.0, inf).seen
    assert computer.use(Conditions(), None, inf).state == "skipped"
    blind = computer.use(Conditions(idle=600), None, inf)  # type: ignore[arg-type]
    assert (blind.state, "not_while" in blind.repair) == ("warning", True)
    assert [computer.battery(read).state for read in ((None, None), (False, None), (True, 0.5))] == [
        "skipped",
        "ok",
        "ok",
    ]
    assert computer.battery((True, 0.5)).seen == "50 %, in use"
    assert [computer.cost(metered).state for metered in (None, True, False)] == ["skipped", "ok", "ok"]


async def test_a_reading_may_finish_after_its_caller_has_given_up() -> None:
    """pytest fails a test whose thread raises an exception."""
    before, answer = set(threading.enumerate()), threading.Event()
    reading = in_daemon_thread(answer.wait)
    (thread,) = set(threading.enumerate()) - before
    reading.cancel()
    await asyncio.sleep(0)
    answer.set()
    thread.join()
