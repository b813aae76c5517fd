"""Starts a daemon in the background."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import click

from p2ptrain.cli.common.output import detail, say, warn
from p2ptrain.cli.common.progress import waiting
from p2ptrain.control.api import Status
from p2ptrain.display import brevity
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.system.polling import POLL_INTERVAL_S

START_LOG = "start.log"

START_TIMEOUT_S = 60.0
"""Most of this allows for importing packages from a slow disk."""

DETACHED: dict[str, Any] = {"start_new_session": True}
if sys.platform == "win32":
    DETACHED = {"creationflags": subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP}
"""Popen arguments for a process that survives Ctrl+C and the closing of its terminal."""

STARTUP_DISK_BYTES = 256 * 1024
"""Space for the files that a daemon writes before it first replies (guess)."""


def launch(home: Home, args: list[str], **streams: Any) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "p2ptrain", "--home", str(home.path), *args, "--quiet"]
    return subprocess.Popen(command, **streams, **DETACHED)


def start_detached(home: Home, args: list[str]) -> None:
    """Run a command in the background and wait until its daemon replies."""
    with empty_log(home).open("wb") as log:
        process = launch(home, args, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    wait_for_daemon(home, process)


def empty_log(home: Home) -> Path:
    output = home.path / START_LOG
    try:  # check for a full disk here, because the daemon could not log that error
        output.write_bytes(bytes(STARTUP_DISK_BYTES))
    except OSError as error:
        output.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(home.path)) from None
    output.write_bytes(b"")
    return output


def write_to_log(home: Home) -> None:
    """Send this process's output where `start_detached` would have sent it."""
    with (home.path / START_LOG).open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)


def wait_for_daemon(home: Home, process: subprocess.Popen[bytes]) -> None:
    from p2ptrain.daemon.resources.readings import DISK_FREE_MIN

    output = home.path / START_LOG
    with waiting("starting"):
        try:
            status = _first_answer(home, process)
        except KeyboardInterrupt:
            process.terminate()
            raise
    message = output.read_text(encoding="utf-8", errors="replace")
    sys.stderr.write("".join(f"{brevity.fitted(line)}\n" for line in message.splitlines()))
    if process.returncode and not message:
        raise P2PTrainError(f"the daemon exited with code {process.returncode}", "`p2ptrain start` shows why")
    if process.returncode is not None:
        raise click.exceptions.Exit(process.returncode)
    if status is None:
        raise P2PTrainError("the daemon did not respond in time", f"see {output}")
    say(f"started, pid {status.pid}, in the swarm `{status.swarm.name}` (task: {status.swarm.task})")
    if shutil.disk_usage(home.path).free < DISK_FREE_MIN:
        warn(f"the disk holding {home.path} is nearly full: training will wait until you free some space")
    if brevity.is_on():
        say("it runs in the background, until `p2ptrain stop`; watch with `p2ptrain top`")
    detail("check progress with `p2ptrain status`; stop with `p2ptrain stop`")


def _first_answer(home: Home, process: subprocess.Popen[bytes]) -> Status | None:
    """Wait for the daemon's first status. Return None if it exits or times out."""
    from p2ptrain.daemon.processes import is_started_by

    deadline = time.monotonic() + START_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline:
        status = daemon_status(home)
        if status is not None and is_started_by(status.pid, process.pid):
            return status
        time.sleep(POLL_INTERVAL_S)
    return None
