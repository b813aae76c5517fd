"""Gives a swarm a new goal, with a learning rate that goes on from where it is."""

from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict, replace

from p2ptrain.home.home import AlreadyRunningError, Home, lock_home
from p2ptrain.operations.frontend import say, warn
from p2ptrain.operations.home import RESTART_S, daemon_status, notify_daemon
from p2ptrain.operations.swarms.manifests import make_manifest
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.schedule import redirected
from p2ptrain.protocol.traits import Summaries
from p2ptrain.system.polling import poll

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder

GOAL_FIELDS = {"steps", "tokens", "target_loss"}


def check(folder: SwarmFolder, changes: dict[str, Any]) -> None:
    """Raise ConfigError if this computer cannot give the swarm that goal."""
    manifest = folder.manifest()
    if manifest.summaries is Summaries.SOLVED and changes.keys() <= GOAL_FIELDS:
        return
    if changes.get("tokens") and manifest.plan is None:
        raise ConfigError(f"`{folder.title}` was created without a plan in tokens", "set `steps`")
    folder.need_root()


def change(home: Home, folder: SwarmFolder, changes: dict[str, Any]) -> bool:
    """Change fields of the manifest, and return whether members had to be told."""
    poll(lambda: not _is_restarting(home), RESTART_S)
    before = folder.manifest()
    if before.summaries is Summaries.SOLVED and changes.keys() <= GOAL_FIELDS:
        warn(
            "this swarm solves its head and takes no steps, so it needs no goal; `--set head=trained` has one"
        )
        return True
    lengths: dict[str, Any] = {}
    if changes.keys() & {"steps", "tokens"}:
        lengths = {"steps": 0, "tokens": 0, "corners": (), "ends_at": 0}
    manifest = make_manifest(**asdict(before) | lengths | changes)
    if lengths and before.tokens and manifest.tokens:
        done = _steps_done(home, folder) * before.step_tokens
        manifest = replace(manifest, corners=redirected(before.corners, before.tokens, done, manifest.tokens))
    check(folder, changes)
    is_goal = changes.keys() <= {*GOAL_FIELDS, "ends_at"}
    must_tell = is_goal and (folder.has_others() or _is_running(home, folder))
    if not must_tell:
        with lock_home(home):
            folder.change(replace(manifest, corners=(), ends_at=0))  # the swarm's state has those two
    if must_tell or manifest.corners or manifest.ends_at:
        goal = {name: getattr(manifest, name) for name in ("tokens", "corners", "ends_at")}
        folder.decide(lambda state: replace(state, aim=(manifest.steps, manifest.target_loss), **goal))
    if must_tell:
        say(f"`{folder.title}` has a new goal")
        notify_daemon(home, folder)
    return must_tell


def _is_running(home: Home, folder: SwarmFolder) -> bool:
    """Return whether a daemon runs this swarm, after waiting out a restart.

    The daemon announces a goal before it restarts for it, so it may fall silent just after an answer.
    """
    if daemon_status(home, folder) is not None:
        return True
    poll(lambda: not _is_restarting(home), RESTART_S)
    return daemon_status(home, folder) is not None


def _is_restarting(home: Home) -> bool:
    """Return whether the daemon holds its lock but does not answer, as just after a new goal."""
    try:
        with lock_home(home):
            return False
    except AlreadyRunningError:
        return daemon_status(home) is None


def _steps_done(home: Home, folder: SwarmFolder) -> int:
    """Return the steps of all members, as far as this computer knows."""
    from p2ptrain.daemon.reporting import progress

    status = daemon_status(home, folder)
    if status is not None and status.progress is not None:
        return status.progress.steps
    steps = progress.load_record(folder.path / progress.FILE, "all").steps
    if folder.has_others() and steps < folder.manifest().swarm_steps:
        warn("p2ptrain is not running here: if others have trained since, their learning rate will jump")
    return steps
