"""Runs the daemon in this terminal.

How training is, for whoever runs it in the foreground.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.cli.context import look_here, short_name, warn_if_gpu_idles, warn_if_missing
from p2ptrain.cli.output import is_live, is_quiet, number, percent, warn
from p2ptrain.cli.own_data import check_named
from p2ptrain.cli.progress import Activity, others_speak, waiting
from p2ptrain.cli.start import starter
from p2ptrain.control.client import Client
from p2ptrain.daemon.config import Config, check_limits, check_network, checked_training, load_config
from p2ptrain.daemon.daemon import AlreadyRunningError, Daemon, Work, only_one
from p2ptrain.daemon.doctor.computer import certificate
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.logs import close_log, open_log
from p2ptrain.daemon.swarms import SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.protocol.manifest import AUTO, Manifest, Settings
from p2ptrain.protocol.validation import Rate
from p2ptrain.trainer.task import check_known, is_of_files, refuse_attached

if TYPE_CHECKING:
    from p2ptrain.control.api import Status
    from p2ptrain.daemon.home import Home

LOOK_EVERY_S = 2.0


@contextmanager
def told(home: "Home") -> Iterator[None]:
    """Let the status line say how training is while the daemon runs; in a file its log is enough."""
    if is_quiet() or not is_live():
        with others_speak():
            yield
        return
    with waiting("starting") as activity:
        telling = asyncio.create_task(_tell(home, activity))
        try:
            yield
        finally:
            telling.cancel()


async def _tell(home: "Home", activity: Activity) -> None:
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        try:
            activity.what = line(await asyncio.to_thread(lambda: Client(home.control).status()))
        except ControlError:
            continue


def line(status: "Status") -> str:
    """`training: step 318, held out: loss 0.842, accuracy 71.80 %; with 2 other peers`."""
    node = status.node
    facts = f"step {node.step}, held out: loss {number(node.loss)}, accuracy {percent(node.accuracy)}; "
    return f"{node.state}: {facts if node.loss is not None else ''}{node.reason}"


DEFAULT_TASK = "fashion"
DEFAULT_SETTINGS: Settings = {"augment": True, "width": 32, "dropout": 0.2, "weight_decay": 5e-4, "lr": 0.01}
"""Plain `fashion` has nothing left to learn after half a minute. Like this it improves for long enough that a
friend can join and help."""


class Given(Struct, frozen=True):
    """What was said on the command line, for this time only.

    for_s: end after so many seconds. upload: bytes a second. started_by: a service; empty: seen by itself.
    """

    paused: bool = False
    task: str | None = None
    for_s: float | None = None
    device: str | None = None
    upload: float | None = None
    verbose: bool = False
    started_by: str = ""


def run_here(home: Home, swarm: str | None, given: Given) -> None:
    """Train until stopped."""
    identity = own_identity(home)
    config = _with(load_config(home.config), given)

    def choose() -> SwarmFolder:
        folder = _choose(home, swarm, identity, given.task)
        check_named(folder.manifest(), folder.own_data())
        standing = certificate(folder, identity.peer)
        if standing.repair:
            warn(f"{standing.seen}\n  fix: {standing.repair}")
        warn_if_missing(folder.manifest().task)
        if config.training.device != "cpu":
            warn_if_gpu_idles()
        return folder

    _stay(home, config, choose, Work.PAUSED if given.paused else Work.TRAIN, given)


def _with(config: Config, given: Given) -> Config:
    """Put what was said on the command line into the place of settings."""
    if given.device is not None:
        config = replace(config, training=replace(config.training, device=given.device))
    if given.upload is not None:
        config = replace(config, limits=replace(config.limits, upload=Rate(given.upload)))
    try:
        check_limits(config.limits)
        return replace(config, training=checked_training(config.training))
    except ValueError as error:
        raise ConfigError(f"{'--upload' if 'upload' in str(error) else '--device'}: {error}") from None


def serve_here(home: Home, folder: SwarmFolder, given: dict[str, Any]) -> None:
    """Admit, introduce and relay until stopped.

    Args:
        home: of this node.
        folder: of the swarm.
        given: settings of the network in the place of those in the file.

    Raises:
        ConfigError: one of them is wrong.
    """
    config = load_config(home.config)
    network = replace(config.network, **given)
    try:
        check_network(network)
    except ValueError as error:
        raise ConfigError(f"a setting is wrong: {error}", "`p2ptrain bootstrap --help`") from None
    _stay(home, replace(config, network=network), lambda: folder, Work.SERVE, Given())


def _stay(home: Home, config: Config, choose: Callable[[], SwarmFolder], work: Work, given: Given) -> None:
    try:
        with only_one(home):
            folder = choose()
            look_here(folder.manifest().strategy)
            open_log(home.log, console=_console_level(given.verbose))
            try:
                asyncio.run(_run(home, folder, config, work, given))
            finally:
                close_log()
    except AlreadyRunningError:
        warn("already running; nothing to do")


def _console_level(verbose: bool) -> int:
    if is_quiet():
        return logging.WARNING
    return logging.DEBUG if verbose else logging.INFO


async def _run(home: Home, folder: SwarmFolder, config: Config, work: Work, given: Given) -> None:
    make = partial(Daemon, home, folder, started_by=given.started_by or starter())
    daemon = make(config, work)
    if given.for_s is not None:
        asyncio.get_running_loop().call_later(given.for_s, lambda: daemon.stop(now=False))
    with told(home):
        await daemon.run()
        while daemon.has_new_aim:  # a pause is kept on disk, and settings may have changed
            daemon = make(_with(load_config(home.config), given), Work.TRAIN)
            await daemon.run()


def _choose(home: Home, swarm: str | None, identity: Identity, task: str | None) -> SwarmFolder:
    swarms = Swarms(home.swarms)
    if swarms.all() or swarm is not None:
        folder = swarms.find(swarm)
        if task not in (None, folder.manifest().task):
            raise ConfigError(
                f"the swarm `{folder.manifest().name}` trains {folder.manifest().task}, not {task}",
                f"`p2ptrain swarm create --task {task}` makes another swarm",
            )
        refuse_attached(folder.manifest().task)
        return folder
    chosen = task or DEFAULT_TASK
    check_known(chosen)
    if is_of_files(chosen):
        raise ConfigError(f"the task {chosen} trains on files of your own", "add `--data FILE_OR_FOLDER`")
    manifest = Manifest(
        name=f"my-{short_name(chosen)}"[:40],
        task=chosen,
        task_config={} if task else DEFAULT_SETTINGS,
        codec=AUTO,
        seed=datetime.now().microsecond,
    )
    folder = swarms.create(manifest, identity, new_seed())
    # Also with `-q`: nobody asked for a swarm to be made, and `start -d` passes it on.
    warn(f"no swarm yet: made a personal one, `{manifest.name}`, that trains the task `{chosen}`")
    warn("training alone; `p2ptrain invite` makes an invite for others")
    return folder
