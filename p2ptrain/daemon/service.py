"""Lets the operating system start the daemon with the computer: one file a system, one interface.

Windows: a task that starts when its user logs in. A service would not see whether anybody is there.

Linux: a unit of the user's own systemd.

macOS: an agent of launchd. It runs while its user is logged in.

What a service runs, and what every system can do with one.
"""

import getpass
import os
import plistlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from time import sleep
from typing import Protocol
from xml.sax.saxutils import escape

from msgspec import Struct

from p2ptrain.daemon.home import VARIABLE, Home, usual_home
from p2ptrain.net.reach.client import LOCAL_NETWORK_HINT
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer.data import folders

COMMAND_S = 200.0
"""Stopping waits for a last checkpoint."""


class Program(Struct, frozen=True):
    """What is to be started.

    name: of the service; each home has its own. environment: settings that the owner's shell has now.
    """

    name: str
    python: str
    words: tuple[str, ...]
    home: Path
    environment: dict[str, str] = {}


class Installed(Struct, frozen=True):
    """How a service stands. at_boot: before anybody has logged in. file: where it is written down."""

    system: str
    name: str
    installed: bool
    running: bool
    at_boot: bool
    file: str


class System(Protocol):
    """One operating system's way to start programs for one user, without an administrator.

    All methods raise P2PTrainError when the system refuses.
    """

    name: str

    def text(self) -> str:
        """Return what `install` writes."""
        ...

    def install(self, *, linger: bool, start: bool) -> str:
        """Have it started from now on; return what the owner should know.

        Args:
            linger: also while nobody is logged in, where the system can do that.
            start: at once too.
        """
        ...

    def uninstall(self) -> str:
        """Undo all of that; return what the owner should know."""
        ...

    def start(self) -> None:
        """Start it now."""
        ...

    def stop(self) -> None:
        """End it until the next login."""
        ...

    def state(self) -> Installed:
        """Look how it stands."""
        ...


def settings_of_environment() -> dict[str, str]:
    """Return our own variables: the system starts programs without the owner's shell."""
    return {
        name: folders.absolute(value) if name.endswith("_DATA") else value
        for name, value in sorted(os.environ.items())
        if name.startswith("P2PTRAIN_") and name != VARIABLE
    }


def command(*words: str) -> str:
    """Have the system do something; return what it printed.

    Raises:
        P2PTrainError: it refused, or has no such program.
    """
    try:
        done = subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=COMMAND_S, check=False
        )
    except FileNotFoundError:
        raise P2PTrainError(
            f"this system has no `{words[0]}`", "start it by hand: `p2ptrain start -d`"
        ) from None
    except subprocess.TimeoutExpired:
        raise P2PTrainError(f"`{' '.join(words)}` does not end", "look at `p2ptrain logs`") from None
    if done.returncode:
        said = (done.stderr or done.stdout).strip() or f"exit code {done.returncode}"
        raise P2PTrainError(f"`{' '.join(words)}` failed: {said}")
    return done.stdout


def succeeds(*words: str) -> bool:
    """Ask the system a question whose answer is an exit code."""
    try:
        command(*words)
    except P2PTrainError:
        return False
    return True


EXIT_S = 180
SETTLE_S = 10
"""`bootout` returns before the job is gone, and `bootstrap` fails for some seconds more."""


class Launchd:
    """See `System`."""

    name = "launchd"

    def __init__(self, program: Program) -> None:
        self._program = program
        self._file = Path.home() / "Library" / "LaunchAgents" / f"{program.name}.plist"
        self._domain = f"gui/{os.getuid() if sys.platform != 'win32' else 0}"
        self._target = f"{self._domain}/{program.name}"

    def text(self) -> str:
        """Return the property list.

        Under any `ProcessType` but `Interactive`, or none, launchd throttles processor and disk.
        """
        program, log = self._program, str(self._program.home / "start.log")
        return plistlib.dumps(
            {
                "Label": program.name,
                "ProgramArguments": [program.python, *program.words],
                "EnvironmentVariables": program.environment,
                "RunAtLoad": True,
                "KeepAlive": {"SuccessfulExit": False},
                "ThrottleInterval": 30,
                "ExitTimeOut": EXIT_S,
                "ProcessType": "Interactive",
                "Nice": 10,
                "LowPriorityIO": True,
                "StandardOutPath": log,
                "StandardErrorPath": log,
            },
            sort_keys=False,
        ).decode()

    def install(self, *, linger: bool, start: bool) -> str:
        """Write the list; launchd reads it at login, or now."""
        self._file.parent.mkdir(parents=True, exist_ok=True)
        self._file.write_text(self.text(), encoding="utf-8")
        if start:
            self.stop()  # what is loaded may be an older list
            self.start()
        return f"it runs while you are logged in; {LOCAL_NETWORK_HINT}"

    def uninstall(self) -> str:
        """Remove the list."""
        self.stop()
        self._file.unlink(missing_ok=True)
        return ""

    def start(self) -> None:
        """Load it, which starts it; a loaded one that ended is started again."""
        if self._is_loaded():
            command("launchctl", "kickstart", self._target)
        elif self._file.exists():
            words = "launchctl", "bootstrap", self._domain, str(self._file)
            if not _within(SETTLE_S, lambda: succeeds(*words)):
                command(*words)  # says why
        else:
            raise P2PTrainError("the service is not installed", "`p2ptrain service install`")

    def stop(self) -> None:
        """Unload it: the next login loads it again."""
        if self._is_loaded():
            succeeds("launchctl", "bootout", self._target)  # it fails with "in progress" while the job saves
            if not _within(EXIT_S + SETTLE_S, lambda: not self._is_loaded()):
                command("launchctl", "bootout", self._target)

    def state(self) -> Installed:
        """Ask launchd."""
        running = self._is_loaded() and "state = running" in command("launchctl", "print", self._target)
        return Installed(self.name, self._program.name, self._file.exists(), running, False, str(self._file))

    def _is_loaded(self) -> bool:
        return succeeds("launchctl", "print", self._target)


def _within(seconds: int, holds: Callable[[], bool]) -> bool:
    for _ in range(seconds):
        if holds():
            return True
        sleep(1)
    return False


UNIT = """\
# Written by `p2ptrain service install`; `p2ptrain service uninstall` removes it.
[Unit]
Description=p2ptrain trains a network together with others
StartLimitIntervalSec=600
StartLimitBurst=4

[Service]
ExecStart={command}
{environment}Restart=on-failure
RestartSec=10
# 75: please start me again. 2 and 4: a wrong setting or a refusal, which another start does not cure.
SuccessExitStatus=75
RestartForceExitStatus=75
RestartPreventExitStatus=2 4
# The daemon ends its trainer itself, after the last checkpoint.
KillMode=mixed
TimeoutStopSec=180
# Nor does a trainer that the system killed for its memory end the daemon, which starts another one.
OOMPolicy=continue
# No CPUSchedulingPolicy=idle: on a busy computer the daemon would not even answer (measured, 2026-12-18).
Nice=10
IOSchedulingClass=idle
# No PrivateTmp: it hides whether somebody uses the computer. No MemoryDenyWriteExecute: torch compiles.
NoNewPrivileges=true

[Install]
WantedBy=default.target
"""

LINGERS = "p2ptrain.lingers"
"""Lies beside the units if `install` switched lingering on; systemd does not look at it."""

LINGERING = Path("/var/lib/systemd/linger")
"""Has a file for each user who lingers: systemd runs their units from boot on."""


class Systemd:
    """See `System`."""

    name = "systemd"

    def __init__(self, program: Program) -> None:
        self._program = program
        settings = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        self._folder = settings / "systemd" / "user"
        self._unit = f"{program.name}.service"
        self._file = self._folder / self._unit

    def text(self) -> str:
        """Return the unit."""
        program = self._program
        words = [_quote(program.python), *(_quote(word).replace("$", "$$") for word in program.words)]
        lines = [f"Environment={_quote(f'{name}={value}')}\n" for name, value in program.environment.items()]
        return UNIT.format(command=" ".join(words), environment="".join(lines))

    def install(self, *, linger: bool, start: bool) -> str:
        """Write the unit; without lingering it ends when its user logs out."""
        self._reach()
        self._folder.mkdir(parents=True, exist_ok=True)
        self._file.write_text(self.text(), encoding="utf-8")
        command("systemctl", "--user", "daemon-reload")
        command("systemctl", "--user", "enable", *(["--now"] if start else []), self._unit)
        if self._lingers():
            return "it runs from boot on, also while you are logged out"
        if not linger:
            return "it runs while you are logged in"
        try:
            command("loginctl", "--no-ask-password", "enable-linger")
        except P2PTrainError:
            return "it runs while you are logged in; for longer: `sudo loginctl enable-linger $USER`"
        (self._folder / LINGERS).touch()
        return "it runs from boot on, also while you are logged out (lingering is on)"

    def uninstall(self) -> str:
        """Remove the unit, and lingering if it was off before the first one."""
        if self._file.exists():
            self._reach()
            command("systemctl", "--user", "disable", "--now", self._unit)
            self._file.unlink()
            command("systemctl", "--user", "daemon-reload")
        marker = self._folder / LINGERS
        if not marker.exists() or any(self._folder.glob("p2ptrain*.service")):
            return ""
        command("loginctl", "--no-ask-password", "disable-linger")
        marker.unlink()
        return "lingering is off again"

    def start(self) -> None:
        """Start it now, also after it failed so often that systemd gave it up."""
        succeeds("systemctl", "--user", "reset-failed", self._unit)  # one that is not loaded cannot be
        command("systemctl", "--user", "start", self._unit)

    def stop(self) -> None:
        """End it."""
        command("systemctl", "--user", "stop", self._unit)

    def state(self) -> Installed:
        """Ask systemd."""
        return Installed(
            system=self.name,
            name=self._unit,
            installed=self._file.exists(),
            running=succeeds("systemctl", "--user", "--quiet", "is-active", self._unit),
            at_boot=self._lingers() and succeeds("systemctl", "--user", "--quiet", "is-enabled", self._unit),
            file=str(self._file),
        )

    def _lingers(self) -> bool:
        return (LINGERING / getpass.getuser()).exists()

    def _reach(self) -> None:
        """Demand that the user's systemd answers, before anything is written."""
        try:
            command("systemctl", "--user", "show", "--property=Version")
        except P2PTrainError as error:
            raise P2PTrainError(
                f"your systemd does not answer: {error.message}",
                "log in directly, not by `su`; without systemd, `p2ptrain start -d` runs in the background",
            ) from None


def _quote(word: str) -> str:
    """Write a word for a unit: quotes, backslashes and percent signs mean something there."""
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("\n", "\\n")
    return f'"{escaped}"' if set(escaped) & set(" '\"\\;\t") or not escaped else escaped


TASK = """\
<?xml version="1.0" encoding="UTF-16"?>
<Task version="1.2" xmlns="http://schemas.microsoft.com/windows/2004/02/mit/task">
  <RegistrationInfo>
    <Description>p2ptrain trains a network together with others</Description>
  </RegistrationInfo>
  <Triggers>
    <LogonTrigger><UserId>{user}</UserId></LogonTrigger>
  </Triggers>
  <Principals>
    <Principal id="owner">
      <UserId>{user}</UserId>
      <LogonType>InteractiveToken</LogonType>
      <RunLevel>LeastPrivilege</RunLevel>
    </Principal>
  </Principals>
  <!-- By default a task neither starts nor stays on battery, and is ended after three days. -->
  <Settings>
    <MultipleInstancesPolicy>IgnoreNew</MultipleInstancesPolicy>
    <DisallowStartIfOnBatteries>false</DisallowStartIfOnBatteries>
    <StopIfGoingOnBatteries>false</StopIfGoingOnBatteries>
    <StartWhenAvailable>true</StartWhenAvailable>
    <IdleSettings>
      <StopOnIdleEnd>false</StopOnIdleEnd>
      <RestartOnIdle>false</RestartOnIdle>
    </IdleSettings>
    <ExecutionTimeLimit>PT0S</ExecutionTimeLimit>
    <Priority>7</Priority>
    <RestartOnFailure>
      <Interval>PT1M</Interval>
      <Count>3</Count>
    </RestartOnFailure>
  </Settings>
  <Actions Context="owner">
    <Exec>
      <Command>{python}</Command>
      <Arguments>{words}</Arguments>
    </Exec>
  </Actions>
</Task>
"""


class TaskScheduler:
    """See `System`. The owner's variables come from the system's settings, not from a shell."""

    name = "task-scheduler"

    def __init__(self, program: Program) -> None:
        self._program = program

    def text(self) -> str:
        """Return the task, run by the Python that opens no window."""
        python = Path(self._program.python)
        silent = python.with_name("pythonw.exe")
        domain = os.environ.get("USERDOMAIN")
        user = f"{domain}\\{getpass.getuser()}" if domain else getpass.getuser()
        return TASK.format(
            user=escape(user),
            python=escape(str(silent if silent.exists() else python)),
            words=escape(subprocess.list2cmdline(self._program.words)),
        )

    def install(self, *, linger: bool, start: bool) -> str:
        """Hand the task over."""
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "task.xml"
            file.write_text(self.text(), encoding="utf-16")
            command("schtasks", "/create", "/f", "/tn", self._program.name, "/xml", str(file))
        if start:
            self.start()
        return "it runs while you are logged in"

    def uninstall(self) -> str:
        """Delete the task."""
        if self._exists():
            command("schtasks", "/delete", "/f", "/tn", self._program.name)
        return ""

    def start(self) -> None:
        """Run it now."""
        command("schtasks", "/run", "/tn", self._program.name)

    def stop(self) -> None:
        """End it, without a checkpoint if the daemon has not ended yet."""
        command("schtasks", "/end", "/tn", self._program.name)

    def state(self) -> Installed:
        """Ask the scheduler; the words for its states depend on the language, the numbers do not."""
        ask = f"(Get-ScheduledTask -TaskName '{self._program.name}').State -eq 4"
        running = self._exists() and "True" in command("powershell", "-NoProfile", "-Command", ask)
        name = self._program.name
        return Installed(self.name, name, self._exists(), running, False, f"Task Scheduler: {name}")

    def _exists(self) -> bool:
        return succeeds("schtasks", "/query", "/tn", self._program.name)


SYSTEMS: dict[str, type[Systemd] | type[Launchd] | type[TaskScheduler]] = {
    "linux": Systemd,
    "darwin": Launchd,
    "win32": TaskScheduler,
}


def service_of(home: Home, platform: str = sys.platform) -> System:
    """Return the service that starts the daemon of a home.

    Raises:
        P2PTrainError: no way is known on this system.
    """
    if platform not in SYSTEMS:
        raise P2PTrainError(
            f"p2ptrain knows no services on {platform}", "let your system run `p2ptrain start` at its start"
        )
    system = SYSTEMS[platform]
    return system(program_of(home, system.name))


def program_of(home: Home, started_by: str) -> Program:
    """Say what a service is to run: the Python that runs now, with the same home."""
    words = ("-m", "p2ptrain", "--home", str(home.path), "start", "--started-by", started_by)
    return Program(_name(home), sys.executable, words, home.path, settings_of_environment())


def _name(home: Home) -> str:
    """Give each home a service of its own."""
    if home.path == usual_home().path:
        return "p2ptrain"
    folder = re.sub(r"[^A-Za-z0-9]+", "-", home.path.name).strip("-")[:20]
    return f"p2ptrain-{folder or 'home'}-{sha256(str(home.path).encode()).hexdigest()[:6]}"
