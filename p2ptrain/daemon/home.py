"""Modules of this computer that a swarm names, as `my_net:task`. To load one is to run it.

A founder may write any name there, and mean a script that was never made for this. So whoever joins must have
named the module too. What was installed as a task or strategy of p2ptrain has a name of its own, and is asked
for by that.

Where everything lies on disk.

identity.pem      who this node is
config.toml       the owner's settings; changed only when the owner says so
peers.json        what the owner says of other computers: aliases, bans
manners.json      what the owner's rules remember: a pause, the traffic of the day
control.json      how to reach the daemon that runs; gone when none does
metrics/          how a Prometheus finds the daemon, and the token that lets it read numbers
daemon.lock       held by the daemon that runs
daemon.log        what it said, and daemon.log.1 ...
swarms/<id>/      one folder a swarm, see `swarms.py`
"""

import os
from pathlib import Path

import platformdirs

from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import clean
from p2ptrain.strategies import is_place
from p2ptrain.trainer.process.attach import TASK

VARIABLE = "P2PTRAIN_HOME"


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
        self.log = path / "daemon.log"
        self.swarms = path / "swarms"

    def prepare(self) -> None:
        """Make the folder, readable by its owner only.

        Raises:
            ConfigError: it cannot be made.
        """
        if str(self.path).encode(errors="ignore").decode() != str(self.path):
            raise ConfigError(
                f"the path of the home folder, {self.path}, is not UTF-8, as on disks of older systems",
                "rename that folder, or choose another with --home",
            )
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.swarms.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise ConfigError(
                f"the home folder {self.path} cannot be made: {error.strerror}", "choose another with --home"
            ) from None


def find_home(chosen: str | None) -> Home:
    """Return the home that was chosen, that of the environment, or the usual one of this system."""
    named = chosen or os.environ.get(VARIABLE)
    if named:
        return Home(Path(named).expanduser().resolve())
    return usual_home()


def usual_home() -> Home:
    """Return the home of whoever chooses none."""
    return Home(Path(platformdirs.user_data_dir("p2ptrain", appauthor=False)))


def modules_of(manifest: Manifest) -> dict[str, str]:
    """Return them by the setting that names them, `task` or `strategy`."""
    found = {}
    if ":" in manifest.task and not manifest.task.startswith(TASK):
        found["task"] = manifest.task
    if is_place(manifest.strategy):
        found["strategy"] = manifest.strategy
    return found


def unnamed(module: str, naming: str) -> ManifestError:
    """Return the error for a module that the owner has not named. naming: how to do that."""
    return ManifestError(
        f"this would run `{clean(module)}`: whatever module is called so on this computer",
        f"if you know it, and it is meant for this, add `{naming}`",
    )
