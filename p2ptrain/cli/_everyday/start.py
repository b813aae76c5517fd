"""`start`, `stop`, `pause` and `resume`."""

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from p2ptrain import _brief
from p2ptrain._operations.home import connect, daemon_status, find_swarm
from p2ptrain._operations.plans import group_wishes
from p2ptrain._operations.stopping import (
    already_running,
    how_to_switch,
    kill_daemon,
    refuse_to_switch,
    wait_for_exit,
    wait_for_hand_over,
)
from p2ptrain.cli._common import group_flags, keyboard
from p2ptrain.cli._common.context import pass_home, starter
from p2ptrain.cli._common.options import (
    DURATION,
    NATURAL,
    RATE,
    objective_option,
    planned_strategy_option,
    set_option,
    share_data_option,
    swarm_data_option,
    tokens_option,
    yes_option,
)
from p2ptrain.cli._common.output import is_quiet, say, verbose_option
from p2ptrain.cli._common.progress import waiting
from p2ptrain.cli._everyday.background import DETACHED, START_TIMEOUT_S, STARTUP_DISK_BYTES, start_detached  # noqa: F401
from p2ptrain.cli._everyday.status import require_terminal, show_top
from p2ptrain.control.api import Status
from p2ptrain.control.formatting import seconds_until
from p2ptrain.daemon.storage.home import Home
from p2ptrain.protocol.errors import ConfigError, NoAnswerError, P2PTrainError
from p2ptrain.protocol.validation import Duration

if TYPE_CHECKING:
    from p2ptrain.cli._swarms.publish import Publication
    from p2ptrain.daemon.storage.swarms import SwarmFolder

STOP_TIMEOUT_S = 150.0
"""Longer than a daemon waits for its trainer."""

UNTIL_CLOSED = "running until you press Ctrl+C or close this terminal; use -d to run in the background"
HOW_TO_WATCH = "watch with `p2ptrain top`, add friends with `p2ptrain invite`; Ctrl+C stops"

PAUSE_HINT = "try 15m, 3h, until 22:00 or until resumed"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain start\n  p2ptrain start -d --task digits\n"
    "  p2ptrain start --task text --data my.txt\n"
    "  p2ptrain start --task text --data tinystories --tokens 300M\n"
    "  p2ptrain start --task text --data fineweb-edu --people 12 --days 14\n"
    "  p2ptrain start --for 8h --upload 2MB/s"
)
@click.argument("swarm", required=False)
@click.option("-d", "--detach", is_flag=True, help="Run in the background.")
@click.option("--top", is_flag=True, help="Run in the background and open `p2ptrain top`.")
@click.option("--paused", is_flag=True, help="Start with training paused.")
@click.option("--task", metavar="TASK", help="Task to train; creates a swarm if none matches.")
@click.option("--name", metavar="NAME", help="Name for the swarm, if this creates one.")
@planned_strategy_option
@swarm_data_option
@share_data_option
@objective_option
@set_option
@click.option("--steps", type=NATURAL, help="Steps for each member; 0: until the loss stops falling.")
@tokens_option
@group_flags.group_options
@click.option("--server", metavar="[CODE@]HOST", help="Open the swarm to the public; see `p2ptrain publish`.")
@yes_option
@click.option("--for", "for_s", type=DURATION, help="Save and stop after this time.")
@click.option("--device", metavar="NAME", help="auto, cpu, mps, cuda or cuda:<number>, for this run only.")
@click.option("--upload", type=RATE, help="Upload limit for weights, for this run only.")
@verbose_option(is_passed=True, also=", and every log message")
@click.option("--started-by", default="", hidden=True, help="Service manager to show in `status`.")
@pass_home
def start(
    home: Home,
    /,
    swarm: str | None,
    detach: bool,
    top: bool,
    paused: bool,
    for_s: float | None,
    upload: float | None,
    verbose: bool,
    started_by: str,
    **options: Any,
) -> None:
    """Train in SWARM (default: the one joined last).

    If you have no swarm yet, this asks whether to join a neighbour, to paste a link or to begin one. With
    --task, --name or --yes, or without a terminal, it begins one and trains alone until others join. For a
    text, it chooses the model's size, the run's length and the strategy, and prints that plan. Other files or
    another task switch to their swarm, and the current run is saved.
    """
    if top:
        require_terminal()
    if not started_by:  # a service also starts a server this way
        from p2ptrain._server_install import require_torch

        require_torch()
    home.prepare()
    running = daemon_status(home)
    is_leaving = running is not None and running.node.is_handing_over and running.node.state != "paused"
    if running is not None and (running.node.state == "left" or is_leaving):
        if is_leaving:
            wait_for_hand_over(connect(home), running.pid)
        with waiting("waiting for the previous daemon to save and stop"):
            wait_for_exit(running.pid, STOP_TIMEOUT_S)
        running = None
    if not (swarm or running or started_by) and _may_ask(home, options):
        from p2ptrain.cli._everyday.front_door.menu import Menu

        swarm = Menu(home, is_detached=detach or top).run().swarm.hex()
    task, device, yes = (options[name] for name in ("task", "device", "yes"))
    publication = None
    if options["name"] is not None and not (swarm or _describes_swarm(options) or home.has_swarms()):
        from p2ptrain._operations.swarms import naming
        from p2ptrain.cli._everyday.front_door import first_swarm

        swarm = first_swarm.create_unasked(home, task, naming.checked("name", options["name"])).swarm.hex()
    elif _describes_swarm(options) or options["name"] is not None:
        from p2ptrain.cli._everyday import _preparing

        swarm, publication, running = _preparing.prepare(home, swarm, running, options, upload, _stop)
    elif running is not None and swarm is not None:
        refuse_to_switch(running, find_swarm(home, swarm))
    if not started_by:
        _mention_changes(home, swarm, yes)
    if running is not None:
        _report_running(running, find_swarm(home, swarm))
    elif detach or top:
        flags = {"--task": task, "--device": device, "--started-by": started_by or starter()}
        flags["--for"] = None if for_s is None else f"{for_s:f}s"
        flags["--upload"] = None if upload is None else f"{upload:.0f}"
        args = ["start", *([swarm] if swarm else []), *(["--paused"] if paused else [])]
        start_detached(
            home, args + [word for name, value in flags.items() if value for word in (name, value)]
        )
    else:
        from p2ptrain.cli._everyday.foreground import StartOptions, run_trainer_node

        _publish(home, swarm, publication)  # the daemon pairs once it runs
        if not started_by:
            say(HOW_TO_WATCH if _brief.is_on() else UNTIL_CLOSED)
        run_trainer_node(home, swarm, StartOptions(paused, task, for_s, device, upload, verbose, started_by))
        return
    _publish(home, swarm, publication)
    if top:
        _brief.turn(on=False)  # `top` shows the whole output of the commands that it runs
        show_top(home)


def _may_ask(home: Home, options: dict[str, Any]) -> bool:
    """Return whether this is a first start, which says nothing about a swarm, with a person to ask."""
    has_chosen = _describes_swarm(options) or any(options[name] for name in ("task", "name", "yes"))
    is_new = not (home.has_swarms() or home.control.exists())  # a server that waits has no swarm yet
    return is_new and not (has_chosen or is_quiet()) and keyboard.is_attended()


def _describes_swarm(options: dict[str, Any]) -> bool:
    """Return whether the options say more about a swarm than its task and its name."""
    names = ("data", "task_set", "share_data", "server", "strategy", "objective", *group_wishes.NAMES)
    has_goal = options["steps"] is not None or options["tokens"] is not None
    return has_goal or any(options[name] for name in names)


def _stop() -> None:
    click.get_current_context().invoke(stop)


def _mention_changes(home: Home, swarm: str | None, yes: bool) -> None:
    from p2ptrain._operations.data import data_stamp, migrating, new_data, sample_text
    from p2ptrain._operations.privacy import replacing
    from p2ptrain.cli._everyday import consent

    with suppress(ConfigError):  # there is no swarm yet, or the daemon reports it
        folder = find_swarm(home, swarm)
        if not daemon_status(home):
            replacing.refresh(home, folder)
        sample_text.repair(folder.own_data().path)
        migrating.migrate(folder)
        data_stamp.warn_if_changed(folder, lambda: new_data.train_on(home, folder))
        consent.ask_if_more_is_needed(home, swarm, yes)


def _publish(home: Home, swarm: str | None, publication: "Publication | None") -> None:
    if publication is not None:
        from p2ptrain.cli._swarms.publish import carry_out

        carry_out(home, find_swarm(home, swarm), publication)


def _report_running(running: Status, wanted: "SwarmFolder") -> None:
    is_wanted = wanted.swarm.hex() == running.swarm.id
    say(f"{already_running(running)}; {'nothing to do' if is_wanted else how_to_switch(wanted)}")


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


@click.command(
    epilog="\b\nExamples:\n  p2ptrain pause\n  p2ptrain pause 15m\n  p2ptrain pause until 22:00\n\n"
    "A pause survives a restart. When a timed pause ends, the [when] settings apply again."
)
@click.argument("time", nargs=-1)
@pass_home
def pause(home: Home, time: tuple[str, ...]) -> None:
    """Pause training for TIME, or until `p2ptrain resume`. The daemon still serves its peers."""
    seconds = parse_pause(" ".join(time), datetime.now())
    say(connect(home).pause(seconds=seconds).message)


@click.command(epilog="\b\nExample:\n  p2ptrain resume")
@yes_option
@pass_home
def resume(home: Home, yes: bool = False) -> None:
    """Resume training, as far as the [when] settings allow. This asks if the swarm needs more of you."""
    status = daemon_status(home)
    is_later_stage = status is not None and status.progress is not None and status.progress.stage > 1
    if status is not None and (is_later_stage or status.node.has_own_data):
        from p2ptrain.cli._everyday.consent import ask_if_more_is_needed

        ask_if_more_is_needed(home, status.swarm.id, yes)
    say(connect(home).resume().message)


def parse_pause(text: str, now: datetime) -> float | None:
    """Return the seconds that `15m` or `until 22:00` means at local time `now`, or None for no limit."""
    text = text.strip().lower()
    if text in ("", "until resumed", "until resume"):
        return None
    time = text.removeprefix("until ")
    try:
        seconds = float(Duration.read(text)) if time == text else seconds_until(time, now)
    except ValueError:
        seconds = 0.0
    if seconds <= 0:
        raise click.UsageError(f"`{text}` is not a valid time; {PAUSE_HINT}.")
    return seconds
