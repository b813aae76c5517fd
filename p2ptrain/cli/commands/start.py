"""`start`: train in a swarm, or alone until others join."""

from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from p2ptrain.cli.commands.stop import STOP_TIMEOUT_S, stop
from p2ptrain.cli.commands.top import require_terminal, show_top
from p2ptrain.cli.common import group_flags, keyboard
from p2ptrain.cli.common.context import pass_home, starter
from p2ptrain.cli.common.options import (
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
from p2ptrain.cli.common.output import be_brief, is_quiet, say, verbose_option
from p2ptrain.cli.common.progress import waiting
from p2ptrain.cli.common.starting.background import (
    start_detached,
)
from p2ptrain.control.api import Status
from p2ptrain.display import brevity
from p2ptrain.home.home import BOOTSTRAP_FILE, Home
from p2ptrain.operations.home import connect, daemon_status, find_swarm
from p2ptrain.operations.plans import group_options
from p2ptrain.operations.stopping import (
    already_running,
    how_to_switch,
    may_stop,
    refuse_to_switch,
    wait_for_exit,
    wait_for_hand_over,
)
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain.cli.commands.publish import Publication
    from p2ptrain.home.swarms import SwarmFolder


UNTIL_CLOSED = "running until you press Ctrl+C or close this terminal; use -d to run in the background"
HOW_TO_WATCH = "watch with `p2ptrain top`, add friends with `p2ptrain invite`; Ctrl+C stops"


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
@click.option("--server", metavar="[CODE@]HOST", help="Add a server; see `p2ptrain publish`.")
@yes_option
@click.option("--for", "for_s", type=DURATION, help="Save and stop after this time.")
@click.option("--device", metavar="NAME", help="auto, cpu, mps, cuda or cuda:<number>, for this run only.")
@click.option("--upload", type=RATE, help="Upload limit for weights, for this run only.")
@verbose_option(is_passed=True, also=", and every log message")
@click.option("--started-by", default="", hidden=True, help="Service manager to show in `status`.")
@click.option("--standby", is_flag=True, hidden=True, help="Draft a swarm for `start -d` first.")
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
    standby: bool,
    **options: Any,
) -> None:
    """Train in SWARM (default: the one joined last).

    If you have no swarm yet, this asks whether to join a neighbour, to paste a link or to begin one. With
    --task, --name or --yes, or without a terminal, it begins one and trains alone until others join. For a
    text, it chooses the model's size, the run's length and the strategy, and prints that plan. Other files or
    another task switch to their swarm, and the current run is saved. A server stays a server.
    """
    from p2ptrain.cli.common.starting.spare import Spare
    from p2ptrain.cli.common.starting.standby import Standby, stand_by

    if top:
        require_terminal()
    spare = click.get_current_context().with_resource(Spare())
    if standby:
        swarm = stand_by(home, spare)
    is_bare = not (swarm or started_by or options["task"] or options["name"] or _describes_swarm(options))
    if is_bare and _serves_again(home, detach or top):
        return show_top(home) if top else None
    if options["server"] and not verbose:  # the invite must not be lost below pages of detail
        be_brief()
    if not started_by:  # a service also starts a server this way
        from p2ptrain.system.server_install import require_torch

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
    if not started_by and (running is None or options["task"] or options["data"]):
        _require_gpu(home, options["device"])  # a service starts all the same, and says so in `status`
    if not (swarm or running or started_by) and _may_ask(home, options):
        from p2ptrain.cli.common.front_door.menu import Menu

        swarm = Menu(home, is_detached=detach or top).run().swarm.hex()
    task, device, yes = (options[name] for name in ("task", "device", "yes"))
    flags = _daemons_flags(task, device, started_by, for_s, upload, paused)
    daemon = click.get_current_context().with_resource(Standby(home, ["start", *flags]))
    publication, is_new = None, False
    if options["name"] is not None and not (swarm or _describes_swarm(options) or home.has_swarms()):
        from p2ptrain.cli.common.front_door import first_swarm
        from p2ptrain.operations.swarms import naming

        swarm = first_swarm.create_unasked(home, task, naming.checked("name", options["name"])).swarm.hex()
    elif _describes_swarm(options) or options["name"] is not None:
        from p2ptrain.cli.common.starting import preparing

        run = daemon.run if detach or top else spare.run
        swarm, publication, running, is_new = preparing.prepare(
            home, swarm, running, options, upload, _stop, run
        )
    elif running is not None and swarm is not None:
        refuse_to_switch(running, find_swarm(home, swarm))
    elif running is not None and _has_joined_since(running, wanted := find_swarm(home, None)):
        if not may_stop(running):
            refuse_to_switch(running, wanted)
        _require_gpu(home, device)
        say(f"saving and stopping the run in `{running.swarm.name}`, since you have joined `{wanted.title}`")
        _stop()
        running = None
    if not (started_by or is_new):
        _mention_changes(home, swarm, yes)
    if running is not None:
        _report_running(running, find_swarm(home, swarm))
    elif daemon.is_waiting:
        daemon.start(str(swarm))
    elif detach or top:
        start_detached(home, ["start", *([swarm] if swarm else []), *flags])
    else:
        from p2ptrain.cli.common.starting.foreground import run_trainer_node
        from p2ptrain.cli.common.starting.run_options import StartOptions

        _publish(home, swarm, publication)  # the daemon pairs once it runs
        if not started_by:
            say(HOW_TO_WATCH if brevity.is_on() else UNTIL_CLOSED)
        run_options = StartOptions(paused, task, for_s, device, upload, verbose, started_by)
        run_trainer_node(home, swarm, run_options, spare)
        return
    _publish(home, swarm, publication)
    if top:
        brevity.turn(on=False)  # `top` shows the whole output of the commands that it runs
        show_top(home)


def _serves_again(home: Home, detach: bool) -> bool:
    """Run the server again, if this computer was one when it last ran. Return whether it was."""
    if not (home.path / BOOTSTRAP_FILE).exists() or daemon_status(home):
        return False
    from p2ptrain.cli.common.starting.foreground import last_bootstrap, run_bootstrap_node

    if (last := last_bootstrap(home)) is None:
        return False
    say(f"this computer is a server; to train on it instead, run `p2ptrain start {last.swarm[:8]}`")
    if detach:
        start_detached(home, ["start"])
    else:
        run_bootstrap_node(home, last)
    return True


def _daemons_flags(
    task: str | None,
    device: str | None,
    started_by: str,
    for_s: float | None,
    upload: float | None,
    paused: bool,
) -> list[str]:
    flags = {"--task": task, "--device": device, "--started-by": started_by or starter()}
    flags["--for"] = None if for_s is None else f"{for_s:f}s"
    flags["--upload"] = None if upload is None else f"{upload:.0f}"
    return ["--paused"] * paused + [word for name, value in flags.items() if value for word in (name, value)]


def _may_ask(home: Home, options: dict[str, Any]) -> bool:
    """Return whether this is a first start, which says nothing about a swarm, with a person to ask."""
    has_chosen = _describes_swarm(options) or any(options[name] for name in ("task", "name", "yes"))
    is_new = not (home.has_swarms() or home.control.exists())  # a server that waits has no swarm yet
    return is_new and not (has_chosen or is_quiet()) and keyboard.is_attended()


def _describes_swarm(options: dict[str, Any]) -> bool:
    """Return whether the options say more about a swarm than its task and its name."""
    names = ("data", "task_set", "share_data", "server", "strategy", "objective", *group_options.NAMES)
    has_goal = options["steps"] is not None or options["tokens"] is not None
    return has_goal or any(options[name] for name in names)


def _has_joined_since(running: Status, folder: SwarmFolder) -> bool:
    """Return whether a swarm was joined while the daemon ran another. `join` has then said to run `start`."""
    is_other = folder.swarm.hex() != running.swarm.id and folder.root() is None
    joined_at, started_at = map(datetime.fromisoformat, (folder.record().joined_at, running.started_at))
    return is_other and joined_at >= started_at


def _require_gpu(home: Home, device: str | None) -> None:
    from p2ptrain.operations.plans.idle_gpu import require_gpu

    require_gpu(home, device)


def _stop() -> None:
    click.get_current_context().invoke(stop)


def _mention_changes(home: Home, swarm: str | None, yes: bool) -> None:
    from p2ptrain.cli.common import consent
    from p2ptrain.operations.data import data_stamp, migrating, new_data, sample_text
    from p2ptrain.operations.privacy import replacing

    with suppress(ConfigError):  # there is no swarm yet, or the daemon reports it
        folder = find_swarm(home, swarm)
        if not daemon_status(home):
            replacing.refresh(home, folder)
        sample_text.repair(folder.own_data().path)
        migrating.migrate(folder)
        data_stamp.warn_if_changed(folder, lambda: new_data.train_on(home, folder))
        consent.ask_if_more_is_needed(home, swarm, yes)


def _publish(home: Home, swarm: str | None, publication: Publication | None) -> None:
    if publication is not None:
        from p2ptrain.cli.commands.publish import carry_out

        carry_out(home, find_swarm(home, swarm), publication)


def _report_running(running: Status, wanted: SwarmFolder) -> None:
    is_wanted = wanted.swarm.hex() == running.swarm.id
    say(f"{already_running(running)}; {'nothing to do' if is_wanted else how_to_switch(wanted)}")
