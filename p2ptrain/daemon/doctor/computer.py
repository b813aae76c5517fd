"""Settings that are well-formed, tried on this computer: is the folder there, the device, the address.

Can this node take part: its certificate, the swarm's task and that task's data.

Does this computer say what its owner's rules need to know?

Are the owner's files good: the identity and the settings.

Is this computer fit: versions, memory, disk.
"""

import os
import stat
import sys
import tempfile
from collections.abc import Callable
from datetime import timedelta
from importlib.metadata import PackageNotFoundError, version
from math import isfinite
from pathlib import Path
from typing import Protocol

import psutil

from p2ptrain import __version__
from p2ptrain.control.api import Finding
from p2ptrain.control.formatting import human_seconds
from p2ptrain.daemon.config import Config, Network, When, load_config
from p2ptrain.daemon.doctor import network
from p2ptrain.daemon.doctor.findings import broken, failure, ok, skipped, warning
from p2ptrain.daemon.doctor.gpu import Probing
from p2ptrain.daemon.logs import nickname
from p2ptrain.daemon.resources.readings import System, this_system
from p2ptrain.daemon.resources.sensors.battery import battery as read_battery
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.members.state import read_state
from p2ptrain.net.trust.certificates import Clock, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, Seconds, short
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.hardware import Equipment, Stage, Wanted

PYTHON_MIN = (3, 11, 5)
"""Before, TLS has a hole (CVE-2023-40217), see `net/trust/tls.py`."""

MEMORY_MIN = GIB
"""The daemon and a trainer with a small net take half of it (measured, 2026-11-20)."""

DISK_MIN = 2 * GIB
DISK_NEEDED = 200 * MIB
"""Below the first it may not last; below the second checkpoints of small nets fail already (guess)."""


class Usage(Protocol):
    """Of a disk, in bytes."""

    @property
    def free(self) -> int: ...


def versions(python: tuple[int, ...] = sys.version_info[:3]) -> Finding:
    """Look at Python, p2ptrain, and the torch that is installed; whether that runs is another check."""
    try:
        torch = version("torch")
    except PackageNotFoundError:
        torch = "missing"
    words = ".".join(map(str, python))
    seen = f"Python {words}, p2ptrain {__version__}, torch {torch}"
    if python < PYTHON_MIN:
        return failure(
            "versions", f"{seen}: this Python has a hole in its TLS", "install Python 3.11.5 or newer"
        )
    if torch == "missing":
        return failure("versions", seen, "install p2ptrain again: torch comes with it")
    return ok("versions", seen)


def memory(available: int | None = None) -> Finding:
    """Look at the memory that programs can have now."""
    total = psutil.virtual_memory().total
    available = psutil.virtual_memory().available if available is None else available
    seen = f"{_gb(available)} of {_gb(total)} available"
    if available < MEMORY_MIN:
        return warning(
            "memory", seen, "end other programs: below 1 GB the trainer may be killed by the system"
        )
    return ok("memory", seen)


def disk(home: Path, usage: Callable[[Path], Usage] = lambda path: psutil.disk_usage(str(path))) -> Finding:
    """Look at the room for checkpoints and weights, and whether files can be written at all."""
    place = next((path for path in (home, *home.parents) if path.exists()), home)
    try:
        free = usage(place).free
        if home.exists():
            with tempfile.TemporaryFile(dir=home) as file:
                file.write(bytes(64 * 1024))
    except OSError as error:
        seen = f"nothing can be written in {home}: {error.strerror}"
        return failure("disk", seen, "make room, check who owns the folder, or choose another with --home")
    seen = f"{_gb(free)} free for {home}"
    if free < DISK_NEEDED:
        return failure("disk", seen, "make room: checkpoints cannot be written")
    if free < DISK_MIN:
        return warning("disk", seen, "make room: a dozen sets of weights and a checkpoint must fit")
    return ok("disk", seen)


def _gb(count: int) -> str:
    return f"{count / 1e9:.1f} GB"


def identity(path: Path) -> tuple[Finding, PeerId | None]:
    """Look at the key of this node: there, whole, and nobody else's to read."""
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        peer = Identity.load(path).peer
    except FileNotFoundError:
        return skipped("identity", "none yet: `p2ptrain start` or `p2ptrain join` makes one"), None
    except P2PTrainError as error:
        return broken("identity", error), None
    except OSError as error:
        problem = ConfigError(f"{path} cannot be read: {error.strerror}", "check who owns its folder")
        return broken("identity", problem), None
    seen = f"{short(peer)}, {nickname(peer)}"
    if os.name == "posix" and path.stat().st_mode & 0o077:
        seen = f"{seen}; whoever uses this computer can read the key: this disk knows no permissions"
        repair = "if others do, choose another folder with --home, and join again"
        return warning("identity", seen, repair), peer
    if os.name == "posix" and mode & 0o077:
        repair = f"if others use this computer, make a new one: delete {path}, and join again"
        seen = f"{seen}; others could read the key (mode {mode:o}), now they cannot"
        return warning("identity", seen, repair), peer
    return ok("identity", seen), peer


def settings(path: Path) -> tuple[Finding, Config]:
    """Look at the settings; wrong ones count as none for the other checks."""
    try:
        config = load_config(path)
    except ConfigError as error:
        return broken("config", ConfigError(error.message, error.hint or f"correct {path}")), Config()
    return ok("config", str(path) if path.exists() else "defaults"), config


def rules(when: When, system: System | None = None) -> tuple[Finding, ...]:
    """Look at what is asked every second while the daemon runs."""
    system = system or this_system()
    found = use(when, system.screen_idle_s(), system.terminal_idle_s()), battery(), cost(system.metered())
    return (*found, sleep(system)) if when.keep_awake else found


def use(when: When, screen: Seconds | None, terminal: Seconds | None) -> Finding:
    """Say whether it is known when keyboard and mouse were used."""
    if screen is not None:
        return ok("use", f"keyboard and mouse are seen: used {human_seconds(screen)} ago")
    typed = terminal is not None and isfinite(terminal)
    seen = (
        "keyboard and mouse cannot be seen; terminals can" if typed else "use of this computer cannot be seen"
    )
    if when.idle:
        repair = "under [when], name programs in `not_while`, or `hours`: `idle` has little or no effect here"
        return warning("use", seen, repair)
    return skipped("use", f"{seen}: `in_use` under [limits] has no effect")


def battery(read: tuple[bool | None, float | None] | None = None) -> Finding:
    """Say whether it is known what power the computer runs on."""
    on_battery, charge = read or read_battery()
    if on_battery is None:
        return skipped("battery", "it is not known whether there is one, and used")
    if charge is None:
        return ok("battery", "none")
    return ok("battery", f"{100 * charge:.0f} %, {'in use' if on_battery else 'on mains'}")


def cost(metered: bool | None) -> Finding:
    """Say whether it is known that the network is paid for by the byte."""
    if metered is None:
        return skipped("cost", "it is not known whether this network is paid for by the byte")
    return ok("cost", "this network is paid for by the byte" if metered else "this network is free to use")


def sleep(system: System) -> Finding:
    """Try to keep this computer awake, for a moment."""
    asleep = system.stay_awake()
    system.may_sleep()
    if asleep:
        return warning("sleep", f"this computer may fall asleep: {asleep}", "change its settings for power")
    return ok("sleep", "it is kept awake while it trains on mains")


SOON = timedelta(days=3)
"""A member asks for a new certificate ten days before its end: whoever got none for a week needs help."""

JOIN_AGAIN = "join again: ask for an invite, then `p2ptrain join INVITE`"


def certificate(folder: SwarmFolder, here: PeerId | None, clock: Clock = wall_clock) -> Finding:
    """Look at what makes this node a member, by this computer's clock."""
    try:
        membership, title = folder.membership(), folder.title
        revoked = read_state(membership.root_key, folder.state()).peers
        begins = membership.begins
    except P2PTrainError as error:
        return broken("swarm", error)
    now, member = clock(), membership.member
    if here not in (None, member.peer):
        return failure("swarm", f"{title}: its certificate is of another identity", JOIN_AGAIN)
    if member.peer in revoked:
        return failure("swarm", f"{title}: this computer was revoked", "ask whoever runs the swarm")
    if now < begins:
        seen = f"{title}: by this computer's clock its certificate begins {_day(begins - now)} from now"
        return failure("swarm", seen, "set the clock right")
    if now >= member.expires:
        seen = f"{title}: the certificate expired {_day(now - member.expires)} ago"
        return failure("swarm", seen, f"if the clock is right: {JOIN_AGAIN}")
    if member.expires - now < SOON:
        seen = f"{title}: the certificate ends in {_day(member.expires - now)}"
        return warning("swarm", seen, "let p2ptrain run while the computer that made the swarm is on")
    return ok("swarm", f"{title}, member until {member.expires:%Y-%m-%d}")


def task(manifest: Manifest, found: Equipment) -> Finding:
    """Say whether the swarm's task is here, in the swarm's version."""
    if found.task_trouble:
        seen, _, repair = found.task_trouble.partition("\n")
        return failure("task", seen, repair)
    if not found.task_version:
        return skipped("task", f"{manifest.task}: not looked at, see gpu")
    if found.task_version != manifest.task_version:
        wanted = f"the swarm trains version {manifest.task_version}"
        seen = f"{manifest.task} is here in version {found.task_version}, {wanted}"
        return failure("task", seen, "install the version of its package that the swarm has")
    return ok("task", f"{manifest.task}, version {found.task_version}")


def data(manifest: Manifest, found: Equipment) -> Finding:
    """Say whether the task finds its data."""
    if found.data_trouble:
        seen, _, repair = found.data_trouble.partition("\n")
        return failure("data", seen, repair)
    if found.stage is Stage.DATA:
        return ok("data", f"{found.examples:,} examples to train on")
    if found.task_version:
        return skipped("data", "not read in time: they may be large, or being downloaded")
    return skipped("data", "not looked at, see task")


def _day(span: timedelta) -> str:
    hours = round(span.total_seconds() / 3600)
    return f"{hours // 24} days" if hours >= 48 else f"{hours} hours"


def try_settings(config: Config, only: str = "") -> list[str]:
    """Return what will not work, of all settings or of one. Naming a GPU makes it take seconds."""
    troubles = {name: trial(config) for name, trial in TRIALS.items() if only in ("", name)}
    return [f"{name}: {trouble}" for name, trouble in troubles.items() if trouble]


def _data(config: Config) -> str:
    for folder in folders.split(config.training.data):
        if not folder.exists():
            return f"there is no folder {folder}"
        if not folder.is_absolute():
            return f"{folder} depends on where p2ptrain is started; write {folder.absolute()}"
    return ""


def _device(config: Config) -> str:
    if config.training.device in ("auto", "cpu"):
        return ""
    found = Probing(Wanted(config.training.device)).finish()
    return "" if found.chosen else found.trouble


def _listen(config: Config) -> str:
    listen = config.network.listen
    return (
        f"this computer has no address {listen}"
        if listen and network.port(Network(listen), 0, "").repair
        else ""
    )


TRIALS: dict[str, Callable[[Config], str]] = {
    "training.data": _data,
    "training.device": _device,
    "network.listen": _listen,
}
