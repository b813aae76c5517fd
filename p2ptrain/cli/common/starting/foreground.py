"""Run the daemon in this process, for `start` and `bootstrap`."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import msgspec
from msgspec import Struct

from p2ptrain.cli.common.context import starter
from p2ptrain.cli.common.front_door import first_swarm
from p2ptrain.cli.common.front_door.admitting import asking_about_requests
from p2ptrain.cli.common.output import is_live, is_quiet, warn
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.cli.common.starting.ending import told_when_finished
from p2ptrain.cli.common.starting.run_options import StartOptions, check_task, overridden
from p2ptrain.cli.common.starting.spare import Spare
from p2ptrain.control.api import Status
from p2ptrain.daemon.daemon import Daemon, StartMode
from p2ptrain.daemon.doctor.computer import certificate
from p2ptrain.daemon.public.unpaired import (
    paired_options,
    save_unpaired,
    unpaired_options,
    wait_for_founder,
    with_overrides,
)
from p2ptrain.daemon.reporting.logs import logging_to
from p2ptrain.display import brevity, formatting, scores
from p2ptrain.display.progress import TEXT_TASKS, quality
from p2ptrain.home.config import Config, load_config, stays_awake
from p2ptrain.home.home import BOOTSTRAP_FILE, AlreadyRunningError, Home, lock_home
from p2ptrain.home.settings import replace_file
from p2ptrain.home.swarms import SwarmFolder, Swarms, own_identity
from p2ptrain.operations.data.files import require_data
from p2ptrain.operations.frontend import Activity
from p2ptrain.operations.home import daemon_status
from p2ptrain.operations.plans import idle_gpu
from p2ptrain.operations.plans.consent import objection
from p2ptrain.operations.plans.plan_text import AWAKE, AWAKE_IN_BRIEF
from p2ptrain.operations.privacy import replacing
from p2ptrain.operations.swarms import server_limits
from p2ptrain.operations.tasks.loading import allow_local_import, allow_swarms_import, warn_if_missing
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system.server_install import require_torch

POLL_INTERVAL_S = 2.0

SERVICE_MANAGERS = ("systemd", "launchd", "task-scheduler")


class BootstrapOptions(Struct, frozen=True):
    """The swarm's folder name, and overrides for [network] and [page]. They are saved for the service."""

    swarm: str
    network: dict[str, Any]
    page: dict[str, Any]


def run_trainer_node(
    home: Home, swarm: str | None, options: StartOptions, spare: Spare | None = None
) -> None:
    """Train until stopped. A service runs a server instead, if that is what the user ran last."""
    if options.started_by in SERVICE_MANAGERS and unpaired_options(home):
        run_unpaired_server(home, options.started_by)
        return
    if options.started_by in SERVICE_MANAGERS and (bootstrap := last_bootstrap(home)):
        run_bootstrap_node(home, bootstrap, options.started_by)
        return
    require_torch()
    identity = own_identity(home)
    config = overridden(load_config(home.config), options)

    def choose() -> SwarmFolder:
        folder = _choose_swarm(home, swarm, options.task)
        require_data(folder.manifest(), folder.own_data())
        replacing.refresh(home, folder)
        finding = certificate(folder, identity.peer)
        if finding.repair:
            warn(f"{finding.seen}\n  fix: {finding.repair}")
        allow_swarms_import(folder, enters=True)
        warn_if_missing(folder.manifest().task)
        if config.training.device != "cpu":
            idle_gpu.offer_new_plan(folder)
        if stays_awake(config, folder.manifest()):
            warn(f"this computer {AWAKE_IN_BRIEF if brevity.is_on() else AWAKE}")
        (home.path / BOOTSTRAP_FILE).unlink(missing_ok=True)
        save_unpaired(home, None)
        return folder

    _run_locked(home, config, choose, StartMode.PAUSED if options.paused else StartMode.TRAIN, options, spare)


def run_bootstrap_node(home: Home, options: BootstrapOptions, started_by: str = "") -> None:
    """Admit, introduce and relay until stopped."""
    folder = Swarms(home.swarms).find(options.swarm)
    config = _bootstrap_config(home, folder, options)

    def choose() -> SwarmFolder:
        with suppress(ConfigError):  # a full disk must not stop a relay
            replace_file(home.path / BOOTSTRAP_FILE, msgspec.json.encode(options))
        save_unpaired(home, None)
        return folder

    _run_locked(home, config, choose, StartMode.SERVE, StartOptions(started_by=started_by))


def _bootstrap_config(home: Home, folder: SwarmFolder, options: BootstrapOptions | None) -> Config:
    config = load_config(home.config)
    # The founder's links name a paired server's port and page.
    for given in (paired_options(folder), options):
        if given is not None:
            config = with_overrides(config, given.network, given.page)
    return config


def run_unpaired_server(home: Home, started_by: str = "") -> None:
    """Wait for the founder with the saved code, and then serve its swarm until stopped."""
    try:
        with lock_home(home), logging_to(home.log, console=_console_level(False)), status_line_hidden():
            folder = asyncio.run(wait_for_founder(home, started_by or starter()))
    except AlreadyRunningError:
        warn("already running; nothing to do")
        return
    if folder is not None:
        server_limits.set_limits(home, folder)
        run_bootstrap_node(home, BootstrapOptions(folder.path.name, {}, {}), started_by)


def last_bootstrap(home: Home) -> BootstrapOptions | None:
    """Return the options of this home's last run, if that was a server of a swarm that it still has."""
    path = home.path / BOOTSTRAP_FILE
    try:
        options = msgspec.json.decode(path.read_bytes(), type=BootstrapOptions)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} cannot be read: {error}", "run `p2ptrain bootstrap` again") from None
    return options if any(one.path.name == options.swarm for one in Swarms(home.swarms).all()) else None


def _run_locked(
    home: Home,
    config: Config,
    choose: Callable[[], SwarmFolder],
    mode: StartMode,
    options: StartOptions,
    spare: Spare | None = None,
) -> None:
    try:
        with lock_home(home):
            folder = choose()
            allow_local_import(folder.manifest().strategy)
            with logging_to(home.log, console=_console_level(options.verbose)), spare or Spare() as spare:
                spare.runner.run(_run(home, folder, config, mode, options, spare))
    except AlreadyRunningError:
        warn("already running; nothing to do")


def _console_level(verbose: bool) -> int:
    if is_quiet():
        return logging.WARNING
    return logging.DEBUG if verbose else logging.INFO


async def _run(
    home: Home, folder: SwarmFolder, config: Config, mode: StartMode, options: StartOptions, spare: Spare
) -> None:
    make = partial(
        Daemon,
        home,
        folder,
        started_by=options.started_by or starter(),
        objection=partial(objection, folder),
    )
    daemon = make(config, mode, spare=spare.take())
    if options.for_s is not None:
        asyncio.get_running_loop().call_later(options.for_s, lambda: daemon.stop(now=False))
    is_watched = not (is_quiet() or options.started_by)
    with _live_status(home), ExitStack() as terminal:
        if is_watched:
            terminal.enter_context(told_when_finished(home))
            terminal.enter_context(asking_about_requests(home, folder))
        await daemon.run()
        while daemon.has_new_goal:  # a pause persists on disk, and the settings may have changed
            if mode is StartMode.SERVE:
                daemon = make(_bootstrap_config(home, folder, last_bootstrap(home)), mode)
            else:
                daemon = make(overridden(load_config(home.config), options), StartMode.TRAIN)
            await daemon.run()


def _choose_swarm(home: Home, swarm: str | None, task: str | None) -> SwarmFolder:
    swarms = Swarms(home.swarms)
    if swarms.all() or swarm is not None:
        folder = swarms.find(swarm)
        check_task(folder, task)
        return folder
    return first_swarm.create_unasked(home, task)


@contextmanager
def _live_status(home: Home) -> Iterator[None]:
    """Show training progress in the status line. Outside a terminal the log is enough."""
    if is_quiet() or not is_live():
        with status_line_hidden():
            yield
        return
    with waiting("starting") as activity:
        polling = asyncio.create_task(_poll_status(home, activity))
        try:
            yield
        finally:
            polling.cancel()


async def _poll_status(home: Home, activity: Activity) -> None:
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if status := await asyncio.to_thread(daemon_status, home):
            activity.what = _status_text(status)


def _status_text(status: Status) -> str:
    """Format a status, as in `training: step 318, held out: loss 0.842, accuracy 71.80 %; <reason>`."""
    node = status.node
    measured = quality(node.loss, node.accuracy, is_text=status.swarm.task in TEXT_TASKS)
    score = scores.own(status) if node.chats else f"held out: {measured}"
    if common := scores.swarms(status):
        score = f"held out: {quality(common.loss, common.accuracy, is_text=status.swarm.task in TEXT_TASKS)}"
    facts = f"step {node.step}, {score}; "
    return f"{formatting.state(status)}: {facts if node.loss is not None else ''}{node.reason}"
