"""Local checks: versions, memory, disk, identity, settings, sensors, certificate, task and data."""

import os
import platform
import shutil
import stat
import sys
import sysconfig
import tempfile
from collections.abc import Callable
from datetime import timedelta
from importlib.metadata import PackageNotFoundError, version
from itertools import compress
from math import isfinite
from pathlib import Path
from typing import Any

from p2ptrain import __version__
from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor import network
from p2ptrain.daemon.doctor.findings import broken, failure, ok, skipped, warning
from p2ptrain.daemon.doctor.gpu import TorchProbe
from p2ptrain.daemon.resources.readings import DISK_FREE_MIN
from p2ptrain.daemon.resources.sensors.reader import read_battery
from p2ptrain.daemon.resources.sensors.systems import OperatingSystem, this_system
from p2ptrain.display.formatting import human_seconds
from p2ptrain.home.config import Conditions, Config, NetworkSettings, load_config
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import Clock, wall_clock
from p2ptrain.net.trust.identity import Identity, nickname
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, Seconds, plural, short
from p2ptrain.system import machine
from p2ptrain.system.server_install import is_server_install
from p2ptrain.trainer import source_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.process.hardware import ProbeRequest, ProbeResult, ProbeStep

MEMORY_MIN = GIB
"""The daemon and a trainer with a small model use half of this (measured)."""

DISK_MIN = 2 * GIB
"""With less, space may run out (guess)."""

EXPIRY_WARNING = timedelta(days=3)
"""Renewal starts ten days before expiry, so by now it has been failing for a week."""

JOIN_AGAIN = "join again: ask for an invite, then `p2ptrain join INVITE`"


def versions() -> Finding:
    """Check the installed versions. The GPU check tests whether torch runs."""
    try:
        torch = version("torch")
    except PackageNotFoundError:
        torch = "left out on a server" if is_server_install() else "missing"
    seen = f"Python {platform.python_version()}, p2ptrain {__version__}, torch {torch}"
    if torch == "missing":
        return failure("versions", seen, "reinstall p2ptrain, which includes torch")
    return ok("versions", seen)


def compiler() -> tuple[Finding, ...]:
    """Warn if Linux lacks what Triton builds its launcher with (`triton/runtime/build.py`)."""
    lacks = {
        "a C compiler": not any(map(shutil.which, os.environ.get("CC", "gcc clang").split())),
        "Python's headers": not Path(sysconfig.get_config_var("INCLUDEPY") or "", "Python.h").exists(),
    }
    if sys.platform != "linux" or not any(lacks.values()):
        return ()
    python = f"python{sysconfig.get_python_version()}"
    apt = "build-essential", f"{python}-dev"
    tool, names = ("dnf", ("gcc", f"{python}-devel")) if shutil.which("dnf") else ("apt", apt)
    packages = " ".join(compress(names, lacks.values()))
    seen = f"the GPU's steps cannot be compiled without {' and '.join(compress(lacks, lacks.values()))}"
    return (warning("compiler", seen, f"`sudo {tool} install {packages}`, or the like on your system"),)


def memory(available: int | None = None) -> Finding:
    found = machine.memory()
    available = found.available if available is None else available
    limited = " in this container or job" if found.is_limited else ""
    seen = f"{_gb(available)} of {_gb(found.total)} available{limited}"
    if available < MEMORY_MIN:
        remedy = "raise its limit" if found.is_limited else "close other programs"
        return warning("memory", seen, f"{remedy}: below 1 GB the system may kill the trainer")
    return ok("memory", seen)


def disk(home: Path, usage: Callable[[Path], Any] = shutil.disk_usage) -> Finding:
    """Check that the home is writable and has space for checkpoints and weights."""
    existing = next((path for path in (home, *home.parents) if path.exists()), home)
    try:
        free = usage(existing).free
        if home.exists():
            with tempfile.TemporaryFile(dir=home) as file:
                file.write(bytes(64 * 1024))
    except OSError as error:
        seen = f"cannot write to {home}: {error.strerror}"
        return failure(
            "disk", seen, "free up space, check who owns the folder, or choose another with --home"
        )
    seen = f"{_gb(free)} free for {home}"
    if free < DISK_FREE_MIN:
        return failure("disk", seen, "free up space: checkpoints cannot be written")
    if free < DISK_MIN:
        return warning("disk", seen, "free up space: a dozen sets of weights and a checkpoint must fit")
    return ok("disk", seen)


def _gb(count: int) -> str:
    return f"{count / 1e9:.1f} GB"


def identity(path: Path) -> tuple[Finding, PeerId | None]:
    """Check that this node's key exists, is intact and is private."""
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        peer = Identity.load(path).peer
    except FileNotFoundError:
        return skipped("identity", "none yet: `p2ptrain start` or `p2ptrain join` creates one"), None
    except P2PTrainError as error:
        return broken("identity", error), None
    except OSError as error:
        problem = ConfigError(f"{path} cannot be read: {error.strerror}", "check who owns its folder")
        return broken("identity", problem), None
    seen = f"{short(peer)}, {nickname(peer)}"
    if os.name == "posix" and path.stat().st_mode & 0o077:
        seen = f"{seen}; every local user can read the key: this disk does not support permissions"
        repair = "if you share this computer, choose another folder with --home and join again"
        return warning("identity", seen, repair), peer
    if os.name == "posix" and mode & 0o077:
        repair = f"if you share this computer, replace the key: delete {path} and join again"
        seen = f"{seen}; others could read the key (mode {mode:o}); this is now fixed"
        return warning("identity", seen, repair), peer
    return ok("identity", seen), peer


def settings(path: Path) -> tuple[Finding, Config]:
    """Check the settings. If they are invalid, return the defaults for the other checks."""
    try:
        config = load_config(path)
    except ConfigError as error:
        return broken("config", ConfigError(error.message, error.hint or f"correct {path}")), Config()
    return ok("config", str(path) if path.exists() else "defaults"), config


def rules(when: Conditions, system: OperatingSystem | None = None) -> tuple[Finding, ...]:
    """Check the sensors that the resource policy relies on."""
    system = system or this_system()
    found = use(when, system.screen_idle_s(), system.terminal_idle_s()), battery(), cost(system.metered())
    if not when.keep_awake:
        return found
    awake = sleep(system)
    if when.keep_awake is True:
        return *found, awake
    if awake.state == "ok":
        return *found, ok("sleep", f"in a planned run, {awake.seen}")
    return *found, skipped("sleep", awake.seen)  # a server has no way to stay awake, and needs none


def use(when: Conditions, screen: Seconds | None, terminal: Seconds | None) -> Finding:
    """Check that keyboard and mouse activity can be detected."""
    if screen is not None:
        return ok("use", f"keyboard or mouse last used {human_seconds(screen)} ago")
    typed = terminal is not None and isfinite(terminal)
    seen = "only terminal activity can be detected" if typed else "user activity cannot be detected"
    if when.idle:
        repair = "`idle` has little or no effect here; set `not_while` or `hours` under [when] instead"
        return warning("use", seen, repair)
    return skipped("use", f"{seen}: `in_use` under [limits] has no effect")


def battery(read: tuple[bool | None, float | None] | None = None) -> Finding:
    on_battery, charge = read or read_battery()
    if on_battery is None:
        return skipped("battery", "the power source is unknown")
    if charge is None:
        return ok("battery", "none")
    return ok("battery", f"{100 * charge:.0f} %, {'in use' if on_battery else 'on mains'}")


def cost(metered: bool | None) -> Finding:
    if metered is None:
        return skipped("cost", "cannot tell whether this network is metered")
    return ok("cost", "this network is metered" if metered else "this network is not metered")


def sleep(system: OperatingSystem) -> Finding:
    """Check that sleep can be inhibited, by doing so briefly."""
    asleep = system.stay_awake()
    system.may_sleep()
    if asleep:
        return warning("sleep", f"this computer may fall asleep: {asleep}", "change its power settings")
    return ok("sleep", "this computer stays awake while it trains on mains power")


def certificate(folder: SwarmFolder, here: PeerId | None, clock: Clock = wall_clock) -> Finding:
    """Check this node's membership certificate against the local clock."""
    try:
        membership, title, revocations = folder.membership(), folder.title, folder.revocations()
        begins = membership.begins
    except P2PTrainError as error:
        return broken("swarm", error)
    now, member = clock(), membership.member
    if here not in (None, member.peer):
        return failure("swarm", f"{title}: its certificate belongs to another identity", JOIN_AGAIN)
    if member.peer in revocations.revoked:
        return failure("swarm", f"{title}: this computer was revoked", "contact the swarm's founder")
    if revocations.voids(member):
        return failure("swarm", f"{title}: the computer that admitted this one was revoked", JOIN_AGAIN)
    if now < begins:
        seen = f"{title}: by the local clock, the certificate becomes valid in {_duration(begins - now)}"
        return failure("swarm", seen, "correct the clock")
    if now >= member.expires:
        seen = f"{title}: the certificate expired {_duration(now - member.expires)} ago"
        return failure("swarm", seen, f"if the clock is right: {JOIN_AGAIN}")
    if member.expires - now < EXPIRY_WARNING:
        seen = f"{title}: the certificate expires in {_duration(member.expires - now)}"
        return warning("swarm", seen, "run p2ptrain while the computer that created the swarm is online")
    return ok("swarm", f"{title}, member until {member.expires:%Y-%m-%d}")


def task(manifest: Manifest, found: ProbeResult) -> Finding:
    """Check that the swarm's task is installed in the right version."""
    if found.task_error:
        seen, _, repair = found.task_error.partition("\n")
        return failure("task", seen, repair)
    if not found.task_version:
        return skipped("task", f"{manifest.task}: not checked, see gpu")
    if manifest.pins_version and found.task_version != manifest.task_version:
        wanted = f"the swarm trains version {manifest.task_version}"
        seen = f"{manifest.task} is installed in version {found.task_version}, {wanted}"
        return failure("task", seen, "install the package version that the swarm uses")
    if manifest.experiment and (files := source_files.differing(manifest.experiment)):
        seen = f"{manifest.task} has other code than the swarm's, in {files[0]}"
        return failure("task", seen, "get the founder's code; a founder runs `p2ptrain swarm next`")
    return ok("task", f"{manifest.task}, version {found.task_version}")


def data(found: ProbeResult) -> Finding:
    if found.data_error:
        seen, _, repair = found.data_error.partition("\n")
        return failure("data", seen, repair)
    if found.stage is ProbeStep.DATA:
        return ok("data", f"{found.examples:,} examples to train on")
    if found.task_version:
        return skipped("data", "not loaded in time: the data may be large or still downloading")
    return skipped("data", "not checked, see task")


def _duration(span: timedelta) -> str:
    hours = round(span.total_seconds() / 3600)
    return f"{hours // 24} days" if hours >= 48 else plural(hours, "hour")


def try_settings(config: Config, only: str = "") -> list[str]:
    """Try all settings, or only one, on this computer and return the errors. A GPU takes seconds."""
    errors = {name: check(config) for name, check in SETTING_CHECKS.items() if only in ("", name)}
    return [f"{name}: {error}" for name, error in errors.items() if error]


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
    found = TorchProbe(ProbeRequest(config.training.device)).finish()
    return "" if found.chosen else found.trouble or "not checked: torch did not answer in time"


def _listen(config: Config) -> str:
    listen = config.network.listen
    is_missing = listen and network.port(NetworkSettings(listen), 0, "").repair
    return f"this computer has no address {listen}" if is_missing else ""


SETTING_CHECKS: dict[str, Callable[[Config], str]] = {
    "training.data": _data,
    "training.device": _device,
    "network.listen": _listen,
}
