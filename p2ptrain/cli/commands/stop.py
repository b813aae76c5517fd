"""`stop`: save a checkpoint, and stop the daemon."""

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import (
    DURATION,
)
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import waiting
from p2ptrain.home.home import Home
from p2ptrain.operations.home import connect
from p2ptrain.operations.stopping import (
    kill_daemon,
    wait_for_exit,
    wait_for_hand_over,
)
from p2ptrain.protocol.errors import NoAnswerError, P2PTrainError

STOP_TIMEOUT_S = 150.0
"""Longer than a daemon waits for its trainer."""


@click.command(epilog="\b\nExamples:\n  p2ptrain stop\n  p2ptrain stop --now")
@click.option("--now", is_flag=True, help="Skip the checkpoint, and kill the daemon if it does not respond.")
@click.option(
    "--timeout",
    "timeout_s",
    type=DURATION,
    default=f"{STOP_TIMEOUT_S:.0f}s",
    show_default=True,
    help="How long to wait.",
)
@pass_home
def stop(home: Home, now: bool, timeout_s: float) -> None:
    """Save a checkpoint, notify the peers and stop the daemon."""
    client = connect(home)
    pid = client.endpoint.pid
    home.unsaved.unlink(missing_ok=True)
    home.unsent.unlink(missing_ok=True)
    try:
        client.stop(now=now)
    except NoAnswerError:
        if not now:
            raise P2PTrainError("the daemon is not responding", "`p2ptrain stop --now` kills it") from None
        timeout_s = 0.0
    if not now and timeout_s == STOP_TIMEOUT_S:
        wait_for_hand_over(client, pid)
    with waiting("saving and notifying peers"):
        ended = wait_for_exit(pid, timeout_s)
    if not ended and not now:
        raise P2PTrainError(f"the daemon (pid {pid}) did not stop in time", "`p2ptrain stop --now` kills it")
    if not ended:
        kill_daemon(pid)
        say("the daemon did not respond and was killed; the last checkpoint is kept")
    if home.unsaved.exists():
        cause = home.unsaved.read_text("utf-8", "replace") or f"the disk of {home.path} may be full"
        home.unsaved.unlink()
        raise P2PTrainError(
            "stopped, but the last checkpoint was not saved: the steps since the one before are lost",
            f"{cause}; `p2ptrain logs` has more",
        )
    if home.unsent.exists():
        home.unsent.unlink()
        say("the latest work has not reached another computer; it is lost if others train before you return")
    say("stopped")
