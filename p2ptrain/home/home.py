"""The layout of a home folder, and the local modules that a swarm may load.

identity.pem      this node's key
config.toml       the user's settings; changed only at the user's request
peers.json        the user's aliases and bans
manners.json      resource state: the user's pause and traffic totals
control.json      how to reach the daemon; exists only while it runs
metrics/          target and token for Prometheus
unpaired          the code and options of a server that waits for its founder
daemon.lock       held by the running daemon
migration.lock    held by a command while it migrates a swarm's folder
daemon.log        the log, rotated to daemon.log.1 and so on
swarms/<id>/      one folder per swarm, see `swarms.py`
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path

import platformdirs

from p2ptrain.node.strategies import is_import_path
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.system import durable
from p2ptrain.trainer.process.attach import TASK

VARIABLE = "P2PTRAIN_HOME"

BOOTSTRAP_FILE = "bootstrap.json"
"""Has the options of a server, while that is what ran last in a home."""


class Home:
    """The folder of one node. Every daemon has its own."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.identity = path / "identity.pem"
        self.config = path / "config.toml"
        self.peers = path / "peers.json"
        self.control = path / "control.json"
        self.manners = path / "manners.json"
        self.lock = path / "daemon.lock"
        self.migration_lock = path / "migration.lock"
        self.unsaved = path / "unsaved"  # why the last checkpoint failed; empty if the disk is full
        self.unsent = path / "unsent"  # exists if the last stop could not hand its work over
        self.log = path / "daemon.log"
        self.swarms = path / "swarms"

    def has_swarms(self) -> bool:
        """Return whether any swarm has a folder here, even a damaged one."""
        return any(one.is_dir() for one in self.swarms.iterdir())

    def prepare(self) -> None:
        """Create the folder so that only the user can read it, or raise ConfigError."""
        if str(self.path).encode(errors="ignore").decode() != str(self.path):
            raise ConfigError(
                f"the path of the home folder, {self.path}, is not valid UTF-8",
                "rename that folder, or choose another with --home",
            )
        try:
            durable.make_folder(self.path)
            durable.make_folder(self.swarms)
        except OSError as error:
            raise ConfigError(
                f"the home folder {self.path} cannot be created: {error.strerror}",
                "choose another with --home",
            ) from None


class AlreadyRunningError(ConfigError):
    """Another daemon is running in this home."""


_locked: set[Path] = set()
"""The homes that this process has locked."""


@contextmanager
def lock_home(home: Home) -> Iterator[None]:
    """Lock the home against a second daemon, or raise AlreadyRunningError. It waits for a migration."""
    from filelock import FileLock  # it imports asyncio, which `status` does without

    with ExitStack() as held:
        try:
            held.enter_context(_without_daemon(home))
        except AlreadyRunningError:
            with FileLock(home.migration_lock):
                held.enter_context(_without_daemon(home))
        _locked.add(home.path)
        held.callback(_locked.discard, home.path)
        yield


@contextmanager
def lock_for_migration(home: Home, *, beside_daemon: bool = False) -> Iterator[None]:
    """Wait for any other migration. Raise AlreadyRunningError if another process has locked the home.

    Work `beside_daemon` if that is known to run another swarm.
    """
    from filelock import FileLock

    is_free = beside_daemon or home.path in _locked
    with FileLock(home.migration_lock), nullcontext() if is_free else _without_daemon(home):
        yield


def _without_daemon(home: Home) -> AbstractContextManager[object]:
    from filelock import FileLock, Timeout

    try:
        return FileLock(home.lock).acquire(timeout=0)
    except Timeout:
        hint = "run `p2ptrain stop` first"
        raise AlreadyRunningError("p2ptrain is already running in this home", hint) from None


def find_home(chosen: str | None) -> Home:
    """Return the chosen home, falling back to P2PTRAIN_HOME and then to the system's default."""
    named = chosen or os.environ.get(VARIABLE)
    if named:
        return Home(Path(named).expanduser().resolve())
    return usual_home()


def usual_home() -> Home:
    return Home(Path(platformdirs.user_data_dir("p2ptrain", appauthor=False)))


def modules_of(manifest: Manifest) -> dict[str, str]:
    """Return the local modules (`my_net:task`) that a swarm names as its `task` or `strategy`.

    Importing a module runs it, and a founder could name any script, so a joining user must name the module
    too. Installed tasks and strategies have registered names and need no such consent.
    """
    found = {}
    if ":" in manifest.task and not manifest.task.startswith(TASK):
        found["task"] = manifest.task
    if is_import_path(manifest.strategy):
        found["strategy"] = manifest.strategy
    return found


def untrusted_module_error(module: str, option: str) -> ManifestError:
    """Return the error for a module that the user has not allowed with `option`."""
    return ManifestError(
        f"this would run the module `{clean(module)}` on this computer",
        f"if you trust it and it is meant for this swarm, add `{option}`",
    )
