"""What only Windows does. `python -m tests.wine --short` runs this on Linux."""

import ctypes
import json
import subprocess
import sys
from pathlib import Path

import aiohttp
import psutil
import pytest

from lab.daemon.helpers import PACED, until
from p2ptrain.daemon import service
from p2ptrain.daemon.doctor.findings import open_firewall
from p2ptrain.daemon.resources.sensors.systems import this_system
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import free_port
from p2ptrain.net.reach.client import explain
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer.weights.checkpoint import newest_first
from p2ptrain.trainer.weights.tensor_file import TensorFile

pytestmark = [
    pytest.mark.skipif(sys.platform != "win32", reason="needs Windows: `python -m tests.wine --short`"),
    pytest.mark.usefixtures("slow_steps"),
]

WM_QUERYENDSESSION, WM_ENDSESSION = 0x11, 0x16

STARTS_THREE_PROGRAMS = """
import subprocess, sys
from p2ptrain.trainer.job_object import ending_children_at_exit

def start():
    command = [sys.executable, "-S", "-c", "import time; time.sleep(600)"]
    print(subprocess.Popen(command, stdout=subprocess.DEVNULL).pid)

start()
with ending_children_at_exit():
    start()
start()
"""


def without_console(home, *args):
    """Start a command as the Task Scheduler does: with no standard streams."""
    nothing = subprocess.STARTUPINFO(dwFlags=subprocess.STARTF_USESTDHANDLES)
    command = [Path(sys.executable).with_name("pythonw.exe"), "-m", "p2ptrain", "--home", home.home, *args]
    with home._marked():
        home._process = subprocess.Popen(command, startupinfo=nothing)


def tell(pid, message, value):
    """Send a message to a daemon's window, and wait for its answer."""
    user, owner, window = ctypes.WinDLL("user32"), ctypes.c_ulong(), 0
    while owner.value != pid:
        window = user.FindWindowExW(0, window, None, "p2ptrain")
        assert window, "the daemon has no window"
        user.GetWindowThreadProcessId(window, ctypes.byref(owner))
    return user.SendMessageW(window, message, value, 0)


def saved_step(home):
    """Read the newest checkpoint's step. `evaluate` names an earlier one if those weights were better."""
    newest = newest_first(next(home.home.glob("swarms/*/checkpoint")))[0]
    return json.loads(TensorFile(newest).metadata["facts"])["step"]


def test_two_daemons_train_and_one_without_a_console_saves_at_logoff(homes):
    first, second = homes("Zoë's 家"), homes("second")
    first.found("--strategy-set", "exchange_steps=10")
    without_console(first, "start", "--started-by", "task-scheduler")
    # The first daemon in a new environment compiles every module that it imports.
    pid = first.until(lambda status: status.pid, "it does not start", 240).pid
    second.command("join", first.invite(), "--yes", "--trust", PACED, "-d")
    for home in (first, second):
        status = home.until(lambda status: status.notes.get("averaged", 0) > 3, "no exchanges", 150)
    assert psutil.Process(status.trainer_pid).nice() == psutil.BELOW_NORMAL_PRIORITY_CLASS
    assert status.trainer_pid in [one.pid for one in second.processes]  # or `end` would kill nothing
    assert [service.service_of(Home(one.home))._runs() for one in (first, second)] == [True, False]
    assert second.call("stop").code == 0

    assert tell(pid, WM_QUERYENDSESSION, 0) == 1
    tell(pid, WM_ENDSESSION, 0)  # another program has refused
    before = first.now().node.step
    step = first.until(lambda status: status.node.step > before + 20, "it has stopped").node.step
    tell(pid, WM_ENDSESSION, 1)
    first.end()  # as Windows does once it has the answer
    assert saved_step(first) >= step, first.log
    assert first.call("evaluate").code == 0
    assert "internal error" not in first.log + second.log


def test_without_a_console_commands_work_and_an_error_is_kept(home):
    home.found()
    for args in (("start", "-d", "--paused"), ("status", "--json"), ("stop",)):
        without_console(home, *args)
        assert home.wait() == 0, args
    (home.home / "config.toml").write_text("nonsense = 1")
    without_console(home, "start")
    assert home.wait() == 2
    assert "nonsense" in (home.home / "start.log").read_text("utf-8")


def test_a_compiler_ends_with_a_trainer_that_is_killed(home):
    assert home.call("config", "set", "training.compile", "true").code == 0
    home.found(task="never_compiled:task")
    home.start()
    until(lambda: "the compiler is at work" in home.log, "it does not compile")
    trainer = psutil.Process(home.now().trainer_pid)
    compilers = trainer.children(recursive=True)
    assert compilers
    trainer.kill()
    until(lambda: not set(compilers) & set(home.processes), "the compiler outlives it")


def test_programs_that_start_before_or_after_compiling_outlive_the_trainer(home):
    with home._marked():
        trainer = subprocess.run(
            [sys.executable, "-c", STARTS_THREE_PROGRAMS], stdout=subprocess.PIPE, check=True
        )
    before, compiler, after = map(int, trainer.stdout.split())
    until(lambda: compiler not in [one.pid for one in home.processes], "the compiler outlives it")
    assert {before, after} <= {one.pid for one in home.processes}


def test_nul_is_not_asked_for_confirmation(home):
    home.found()
    command = [sys.executable, "-m", "p2ptrain", "--home", home.home, "swarm", "leave", "test"]
    assert b"--yes" in subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True).stderr


def test_a_system_tool_may_answer_in_german():
    script = "import sys; sys.stderr.buffer.write('ung\\xfcltig'.encode('oem')); sys.exit(1)"
    with pytest.raises(P2PTrainError, match="ungültig"):
        service.command(sys.executable, "-c", script)


def test_the_firewall_is_told_of_the_python_behind_the_launcher():
    assert str(Path(sys.base_prefix, "python.exe")) in open_firewall(7070)


def test_the_system_reports_idle_time_and_agrees_to_stay_awake():
    system = this_system()
    assert system.screen_idle_s() >= 0
    assert system.stay_awake() == ""


async def test_a_failed_connection_is_explained_by_its_windows_code():
    async with aiohttp.ClientSession() as session:
        with pytest.raises(aiohttp.ClientConnectorError) as raised:
            await session.get(f"http://127.0.0.1:{free_port()}")
    assert explain(raised.value) == "Connection refused"
    no_route = ctypes.WinError(1231, "The network location cannot be reached")
    assert explain(no_route) == no_route.strerror
