"""Finds a home's swarms, its settings and its daemon."""

from contextlib import suppress
from typing import TYPE_CHECKING

from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.home.home import AlreadyRunningError, Home, lock_for_migration
from p2ptrain.operations.frontend import current, detail, say, warn
from p2ptrain.protocol.errors import ConfigError, ControlError, NoAnswerError, NotRunningError
from p2ptrain.protocol.types import peer_text
from p2ptrain.system.polling import poll

if TYPE_CHECKING:
    from p2ptrain.home.config import Config
    from p2ptrain.home.swarms import SwarmFolder

RESTART_S = 20.0
"""How long to wait for a daemon that restarts for a change to its swarm."""


def find_swarm(home: Home, name: str | None) -> SwarmFolder:
    """Return the named swarm, or the one joined last, in the stage that was signed last.

    Raises ConfigError if there is no unique match.
    """
    from p2ptrain.home.swarms import Swarms

    folder = Swarms(home.swarms).find(name)
    if folder.stage() > 1:
        try:
            complete_stage(home, folder)
        except (OSError, ConfigError) as error:  # most commands can do without
            warn(f"the files of stage {folder.stage() - 1} cannot be put aside: {error}")
    current().turn_to(folder)
    return folder


def complete_stage(home: Home, folder: SwarmFolder) -> None:
    """Do what follows the signing of a stage, unless that is done. May raise OSError or ConfigError."""
    from p2ptrain.home import stages
    from p2ptrain.operations.data import data_stamp

    if stages.has_entered(folder):
        return
    if (coming := folder.own_data().coming) and coming.stage == folder.stage():
        data_stamp.save(folder)
    running = daemon_status(home)
    is_elsewhere = running is not None and not running.swarm.id.startswith(folder.path.name)
    # The swarm's own daemon does this when it restarts.
    with suppress(AlreadyRunningError), lock_for_migration(home, beside_daemon=is_elsewhere):
        stages.enter(folder)


def connect(home: Home) -> Client:
    """Return a client for this home's daemon. Raise NotRunningError if there is none."""
    return Client(home.control)


def daemon_status(home: Home, folder: SwarmFolder | None = None) -> Status | None:
    """Return the daemon's status, or None if it does not reply or runs a swarm other than `folder`."""
    try:
        status = connect(home).status()
    except ControlError:
        return None
    return status if folder is None or status.swarm.id == folder.swarm.hex() else None


def notify_daemon(home: Home, folder: SwarmFolder) -> None:
    """Have the daemon announce a change to the swarm. Raise ControlError if it is outdated or stuck."""
    if daemon_status(home, folder) is None:
        say(f"members will be notified when you run `p2ptrain start {folder.path.name[:8]}`")
        return
    try:
        connect(home).reload()
    except NoAnswerError, NotRunningError:  # it may be restarting for the previous change
        poll(lambda: daemon_status(home, folder), RESTART_S)
        connect(home).reload()
    detail("online members are being notified; the rest will be when they reconnect")


def node_identity(home: Home) -> tuple[str, str]:
    """Read this node's name and id from disk."""
    from p2ptrain.home.config import load_config
    from p2ptrain.net.trust.identity import Identity, nickname

    peer = Identity.load(home.identity).peer
    return load_config(home.config).name or nickname(peer), peer_text(peer)


def settings_or_defaults(home: Home) -> Config:
    """Return the user's settings, for a command that can do without them. `start` reports any error."""
    from p2ptrain.home.config import Config, load_config

    try:
        return load_config(home.config)
    except ConfigError:
        return Config()
