"""The daemon's life: start and stop.

`pause` and `resume`: the owner's word, which counts more than any rule.
"""

import shutil
import subprocess
import sys
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.context import daemon_of, find_swarm, kept_data_option, running_in, set_option
from p2ptrain.cli.main import home_option
from p2ptrain.cli.options import DURATION, RATE
from p2ptrain.cli.output import say, warn
from p2ptrain.cli.progress import waiting
from p2ptrain.control.formatting import seconds_until
from p2ptrain.protocol.errors import NoAnswerError, P2PTrainError
from p2ptrain.protocol.validation import Duration

if TYPE_CHECKING:
    from p2ptrain.control.api import Status
    from p2ptrain.daemon.home import Home
    from p2ptrain.daemon.swarms import SwarmFolder

EXAMPLES = "write 15m, 3h, until 22:00 or until resumed"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain pause\n  p2ptrain pause 15m\n  p2ptrain pause until 22:00\n\n"
    "A restart does not end a pause. After a timed one, the rules under [when] decide again."
)
@click.argument("time", nargs=-1)
@home_option
@click.pass_obj
def pause(home: str | None, time: tuple[str, ...]) -> None:
    """Stop the work for TIME, or until `p2ptrain resume`; peers still get what they ask for."""
    seconds = seconds_of(" ".join(time), datetime.now())
    say(daemon_of(home).pause(seconds=seconds).message)


@click.command(epilog="\b\nExample:\n  p2ptrain resume")
@home_option
@click.pass_obj
def resume(home: str | None) -> None:
    """Go on with the work, as far as the rules under [when] allow."""
    say(daemon_of(home).resume().message)


def seconds_of(text: str, now: datetime) -> float | None:
    """Read how long a pause lasts; None: until `resume`.

    Args:
        text: `15m`, `until 22:00`, `until resumed`, or nothing.
        now: local.

    Raises:
        UsageError: it says none of that.
    """
    text = text.strip().lower()
    if text in ("", "until resumed", "until resume"):
        return None
    time = text.removeprefix("until ")
    try:
        seconds = float(Duration.read(text)) if time == text else seconds_until(time, now)
    except ValueError:
        seconds = 0.0
    if seconds <= 0:
        raise click.UsageError(f"`{text}` says no time; {EXAMPLES}.")
    return seconds


DETACH_S = 60.0
"""Reading Python's packages from a slow disk takes most of it."""

OUTLIVES: dict[str, Any] = {"start_new_session": True}
if sys.platform == "win32":
    OUTLIVES = {"creationflags": subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP}
"""Neither a terminal that is closed nor Ctrl+C in it ends such a process."""

ROOM_BYTES = 256 * 1024
"""For the files that a daemon writes before it answers (guess)."""

STOP_S = 60.0
LOOK_EVERY_S = 0.1


@click.command(
    epilog="\b\nExamples:\n  p2ptrain start\n  p2ptrain start -d --task digits\n"
    "  p2ptrain start --task text --data my.txt\n"
    "  p2ptrain start --for 8h --upload 2MB/s"
)
@click.argument("swarm", required=False)
@click.option("-d", "--detach", is_flag=True, help="Go on in the background.")
@click.option("--top", is_flag=True, help="The same, and open `p2ptrain top` to watch.")
@click.option("--paused", is_flag=True, help="Begin without training.")
@click.option("--task", metavar="TASK", help="Task of the swarm that is made if there is none yet.")
@kept_data_option
@set_option
@click.option("--for", "for_s", type=DURATION, help="Save and end after so long.")
@click.option("--device", metavar="NAME", help="auto, cpu, mps, cuda or cuda:<number>; this time only.")
@click.option("--upload", type=RATE, help="Weights leave at most so fast; this time only.")
@click.option("-v", "--verbose", is_flag=True, help="Say everything that goes into the log.")
@click.option("--started-by", default="", hidden=True, help="Said by services, for `status`.")
@home_option
@click.pass_obj
def start(
    home: str | None,
    swarm: str | None,
    detach: bool,
    top: bool,
    paused: bool,
    task: str | None,
    data: str | None,
    task_set: tuple[str, ...],
    for_s: float | None,
    device: str | None,
    upload: float | None,
    verbose: bool,
    started_by: str,
) -> None:
    """Train in SWARM, or in the one joined last. Without any, make a personal one and train alone."""
    from p2ptrain.daemon.home import find_home

    if top:
        from p2ptrain.cli.top import need_terminal

        need_terminal()
    place = find_home(home)
    place.prepare()
    running = running_in(place)
    if running is not None and running.node.state == "left":
        with waiting("the daemon that ends now saves first"):
            wait_for_end(running.pid, STOP_S)
        running = None
    if data or task_set:
        from p2ptrain.cli.own_data import swarm_for

        before = running and find_swarm(home, running.swarm.id).own_data()
        swarm = swarm_for(place, swarm, task, task_set, data)
        if running and before != find_swarm(home, running.swarm.id).own_data():
            warn("these data are used from the next start: `p2ptrain stop`, then `p2ptrain start`")
    if running is not None:
        _tell_running(running, find_swarm(home, swarm), is_demanded=swarm is not None)
    elif detach or top:
        given = {"--task": task, "--device": device, "--started-by": started_by or starter()}
        given["--for"] = None if for_s is None else f"{for_s:g}s"
        given["--upload"] = None if upload is None else f"{upload:.0f}"
        words = ["start", *([swarm] if swarm else []), *(["--paused"] if paused else [])]
        detach_as(place, words + [word for name, value in given.items() if value for word in (name, value)])
    else:
        from p2ptrain.cli.foreground import Given, run_here

        if not started_by:
            say("this runs until Ctrl+C or until this terminal closes; with -d it runs in the background")
        run_here(place, swarm, Given(paused, task, for_s, device, upload, verbose, started_by))
    if top:
        from p2ptrain.cli.top import show_top

        show_top(place)


def _tell_running(running: "Status", wanted: "SwarmFolder", *, is_demanded: bool) -> None:
    """Say that a daemon runs already, and how another swarm gets its turn.

    Raises:
        P2PTrainError: that other one was demanded.
    """
    how = f"pid {running.pid}, {running.node.state}, started by {running.started_by}"
    said = f"already running ({how}) in the swarm `{running.swarm.name}`"
    if wanted.swarm.hex() == running.swarm.id:
        say(f"{said}; nothing to do")
        return
    change = f"`p2ptrain stop`, then `p2ptrain start {wanted.path.name[:8]}`"
    if is_demanded:
        raise P2PTrainError(f"{said}: one at a time", f"{change}, for `{wanted.manifest().name}`")
    say(f"{said}; for `{wanted.manifest().name}`: {change}")


def starter() -> str:
    """Say whether a person starts this, or a program."""
    return "terminal" if sys.stdin is not None and sys.stdin.isatty() else "program"


def detach_as(home: "Home", words: list[str]) -> None:
    """Start a command in a session of its own, and wait until its daemon answers."""
    from p2ptrain.daemon.resources.state import DISK_FREE_MIN

    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), *words, "--quiet"]
    output = home.path / "start.log"
    try:  # on a full disk the daemon could not even say so
        output.write_bytes(bytes(ROOM_BYTES))
    except OSError as error:
        output.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(home.path)) from None
    with output.open("wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **OUTLIVES)
    with waiting("starting"):
        try:
            status = _first_answer(home, process)
        except KeyboardInterrupt:
            process.terminate()
            raise
    said = output.read_text(encoding="utf-8", errors="replace")
    sys.stderr.write(said)
    if process.returncode and not said:
        raise P2PTrainError(f"the daemon ended with code {process.returncode}", "`p2ptrain start` shows why")
    if process.returncode is not None:
        raise click.exceptions.Exit(process.returncode)
    if status is None:
        raise P2PTrainError("the daemon did not answer in time", f"look into {output}")
    say(f"started, pid {status.pid}, in the swarm `{status.swarm.name}` that trains {status.swarm.task}")
    if shutil.disk_usage(home.path).free < DISK_FREE_MIN:
        warn(f"the disk of {home.path} is nearly full: training waits until there is room")
    say("`p2ptrain status` to look, `p2ptrain stop` to stop")


def _first_answer(home: "Home", process: "subprocess.Popen[bytes]") -> "Status | None":
    """Wait for the first answer of a daemon; None: it ended, or takes too long."""
    from p2ptrain.daemon.runtime import is_started_by

    ends = time.monotonic() + DETACH_S
    while process.poll() is None and time.monotonic() < ends:
        status = running_in(home)
        if status is not None and is_started_by(status.pid, process.pid):
            return status
        time.sleep(LOOK_EVERY_S)
    return None


@click.command(epilog="\b\nExamples:\n  p2ptrain stop\n  p2ptrain stop --now")
@click.option("--now", is_flag=True, help="Do not wait for a checkpoint; if it does not answer, kill it.")
@click.option(
    "--timeout", "timeout_s", type=DURATION, default=f"{STOP_S:.0f}s", show_default=True, help="Wait so long."
)
@home_option
@click.pass_obj
def stop(home: str | None, now: bool, timeout_s: float) -> None:
    """Save, tell the peers, and end the daemon."""
    client = daemon_of(home)
    pid = client.endpoint.pid
    try:
        client.stop(now=now)
    except NoAnswerError:
        if not now:
            raise P2PTrainError("the daemon does not answer", "`p2ptrain stop --now` kills it") from None
        timeout_s = 0.0
    with waiting("saving, and telling the peers"):
        ended = wait_for_end(pid, timeout_s)
    if not ended and not now:
        raise P2PTrainError(f"the daemon (pid {pid}) did not end in time", "`p2ptrain stop --now` kills it")
    if not ended:
        _kill(pid)
        say("it did not answer, and was killed; the last checkpoint is kept")
    say("stopped")


def wait_for_end(pid: int, timeout_s: float) -> bool:
    """Wait until a process has ended, and say whether it has."""
    import psutil

    ends = time.monotonic() + timeout_s
    while True:
        try:
            if psutil.Process(pid).status() == psutil.STATUS_ZOMBIE:
                return True
        except psutil.NoSuchProcess:
            return True
        if time.monotonic() >= ends:
            return False
        time.sleep(LOOK_EVERY_S)


def _kill(pid: int) -> None:
    """Kill the daemon and its trainer, unless the number belongs to somebody else by now."""
    import psutil

    try:
        daemon = psutil.Process(pid)
        if "p2ptrain" in " ".join(daemon.cmdline()):
            for process in [*daemon.children(recursive=True), daemon]:
                process.kill()
            daemon.wait()
    except psutil.NoSuchProcess:
        pass
