"""Service definitions are valid on all three systems, and uninstalling removes them."""

import contextlib
import plistlib
import shlex
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from pathlib import Path
from types import SimpleNamespace

import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain.cli.common.output import is_live, say
from p2ptrain.daemon import service as systemd
from p2ptrain.daemon import supervisor
from p2ptrain.daemon.service import program_of, service_of, settings_of_environment
from p2ptrain.home.home import Home
from tests.daemon import nvidia_smi
from tests.systems import only_linux_has, windows_lacks

ODD = "a b%c$d;'é"
"""A folder name with characters that are special to each service manager."""

TASK = "{http://schemas.microsoft.com/windows/2004/02/mit/task}"

RECORDS = """#!/bin/sh
echo "$(basename $0) $*" >> "$CALLS"
case "$*" in *is-active* | *reset-failed*) exit 3 ;; esac
"""

RESTART = ["daemon-reload", "saved", "stop", "start"]

LAUNCHCTL = """#!/bin/sh
echo $1 >> "$CALLS"
case $1 in
  bootstrap) touch "$CALLS.loaded" ;;
  bootout) rm "$CALLS.loaded" ;;
  print) test -e "$CALLS.loaded" ;;
esac
"""


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user without settings, whose fake service tools log their arguments to `calls`."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, script in {"systemctl": RECORDS, "loginctl": RECORDS, "launchctl": LAUNCHCTL}.items():
        (programs / name).write_text(script)
        (programs / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(programs), prepend=":")
    assert all(shutil.which(one.name) == str(one) for one in programs.iterdir()), "a real tool would run"
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(systemd, "LINGERING", tmp_path / "linger")
    return tmp_path


def calls(user: Path) -> list[str]:
    return (user / "calls").read_text().splitlines()


def files(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.rglob("*") if path.is_file())


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_accepts_the_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("P2PTRAIN_DATA", "/data sets:/100%")
    unit = tmp_path / "p2ptrain.service"

    def verify(text: str) -> str:
        unit.write_text(text)
        command = ["systemd-analyze", "--user", "verify", str(unit)]
        return subprocess.run(command, capture_output=True, text=True, check=False).stderr

    text = service_of(Home(tmp_path / ODD), "linux").text()
    assert "p2ptrain.service" not in verify(text)
    assert "p2ptrain.service" in verify(text.replace("KillMode=mixed", "KillMode=mxied"))


def test_launchd_gets_the_arguments_unchanged(tmp_path: Path) -> None:
    home = Home(tmp_path / ODD)
    read = plistlib.loads(service_of(home, "darwin").text().encode())
    assert read["ProgramArguments"] == [sys.executable, *program_of(home, "launchd").args]
    assert read["KeepAlive"] == {"SuccessfulExit": False}


def test_the_task_scheduler_gets_the_arguments_unchanged_and_ignores_the_battery(tmp_path: Path) -> None:
    home = Home(tmp_path / f"{ODD}&<")
    read = ET.fromstring(service_of(home, "win32").text().encode("utf-16"))
    words = read.findtext(f".//{TASK}Arguments")
    assert words.endswith(subprocess.list2cmdline(program_of(home, "task-scheduler").args))
    settings = {one.tag.removeprefix(TASK): one.text for one in read.findall(f"{TASK}Settings/*")}
    assert settings["DisallowStartIfOnBatteries"] == settings["StopIfGoingOnBatteries"] == "false"
    assert settings["ExecutionTimeLimit"] == "PT0S"


def test_each_home_has_a_service_of_its_own(tmp_path: Path) -> None:
    names = {program_of(Home(tmp_path / name / "node"), "").name for name in ("one", "two")}
    assert len(names) == 2
    assert all(name.replace("-", "").isalnum() for name in names)


@only_linux_has("systemd")
def test_lingering_enabled_by_install_ends_with_the_last_service(user: Path) -> None:
    one, other = (service_of(Home(user / name)) for name in ("one", "other"))
    assert "boot" in one.install(linger=True, start=False)
    other.install(linger=True, start=False)
    assert one.uninstall() == ""
    assert "loginctl --no-ask-password disable-linger" not in calls(user)
    assert "lingering" in other.uninstall()
    assert calls(user)[-1] == "loginctl --no-ask-password disable-linger"
    assert files(user / "user") == []


@only_linux_has("systemd")
def test_lingering_that_was_on_before_stays(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd.getpass, "getuser", lambda: "ada")
    (user / "linger").mkdir()
    (user / "linger" / "ada").touch()
    service = service_of(Home(user / "one"))
    service.install(linger=True, start=False)
    assert service.state().at_boot
    service.uninstall()
    assert not [call for call in calls(user) if "linger" in call]


@only_linux_has("systemd")
def test_a_unit_that_never_failed_is_started_too(user: Path) -> None:
    service_of(Home(user / "one")).start()
    assert calls(user)[-1].startswith("systemctl --user start p2ptrain-one-")


@windows_lacks("launchd")
def test_reinstalling_reloads_the_launchd_definition(user: Path) -> None:
    """The old definition may name a Python that has since moved."""
    service = service_of(Home(user / "one"), "darwin")
    service.install(linger=False, start=True)
    service.install(linger=False, start=True)
    assert [call for call in calls(user) if call != "print"] == ["bootstrap", "bootout", "bootstrap"]


def test_output_works_without_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """The Task Scheduler runs `pythonw.exe`."""
    monkeypatch.setattr(sys, "stderr", None)
    assert not is_live()
    say("nobody reads this")


@only_linux_has("systemd")
def test_commands_show_what_they_would_write_and_say_what_is_missing(user: Path) -> None:
    home = str(user / "node")
    shown = p2ptrain("--home", home, "service", "show")
    assert f"--home {home} start" in shown.out
    assert not (user / "user").exists()
    assert p2ptrain("--home", home, "service", "status").code == 3
    missing = p2ptrain("--home", home, "service", "start")
    assert missing.code == 1
    assert "service install" in missing.err
    assert p2ptrain("--home", home, "service", "uninstall").code == 0


@only_linux_has("systemd")
@pytest.mark.parametrize(("started_by", "is_restarted"), [("systemd", True), ("terminal", False)])
def test_installing_again_restarts_only_the_service(user, monkeypatch, started_by, is_restarted) -> None:
    commands = "p2ptrain.cli.commands.service"
    monkeypatch.setattr(f"{commands}.daemon_status", lambda _: SimpleNamespace(started_by=started_by, pid=7))
    monkeypatch.setattr(f"{commands}.stop_daemon", lambda: systemd.command("systemctl", "saved"))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert p2ptrain("--home", user / "node", "service", "install").code == 0
    assert "CUDA_VISIBLE_DEVICES=1" in next((user / "user").rglob("*.service")).read_text()
    verbs = [word for line in calls(user) for word in line.split() if word in RESTART]
    assert verbs == (RESTART if is_restarted else RESTART[:1])


@windows_lacks("a shell that closes files")
def test_a_command_without_standard_streams_exits_with_zero(tmp_path: Path) -> None:
    """This imitates pythonw.exe on Windows, where a non-zero exit code causes a restart."""
    command = [sys.executable, "-m", "p2ptrain", "--home", str(tmp_path), "swarm", "list"]
    closed = ["sh", "-c", '"$0" "$@" <&- >&- 2>&-', *command]
    assert subprocess.run(closed, check=False).returncode == 0


def test_a_service_keeps_the_variables_of_the_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    kept = {"HSA_OVERRIDE_GFX_VERSION": "10.3.0", "CUDA_VISIBLE_DEVICES": "1"}
    for name, value in (kept | {"HF_TOKEN": "secret"}).items():
        monkeypatch.setenv(name, value)
    found = settings_of_environment()
    assert kept.items() <= found.items()
    assert "HF_TOKEN" not in found


def test_a_service_keeps_the_hubs_mirror_and_caches_but_no_secret(monkeypatch, tmp_path) -> None:
    """Source: the reference of huggingface_hub's environment variables."""
    monkeypatch.chdir(tmp_path)
    given = {"HF_ENDPOINT": "https://mirror.example", "HF_HOME": "hub", "HF_HUB_CACHE": str(tmp_path / "c")}
    for name, value in (given | {"HF_TOKEN": "secret", "HUGGING_FACE_HUB_TOKEN": "secret"}).items():
        monkeypatch.setenv(name, value)
    assert (given | {"HF_HOME": str(tmp_path / "hub")}).items() <= settings_of_environment().items()
    for system in systemd.SYSTEMS:
        text = service_of(Home(tmp_path), system).text()
        assert ("mirror.example" in text, "=secret" in text, ">secret" in text) == (True, False, False)
    monkeypatch.setenv("HF_ENDPOINT", "https://ada:secret@mirror.example")
    assert "HF_ENDPOINT" not in settings_of_environment()


@only_linux_has("systemd")
def test_only_a_server_is_kept_from_setuid_programs(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """CUDA needs the setuid nvidia-modprobe (FoldingAtHome/fah-client-bastet#315)."""

    def is_confined() -> bool:
        return "\nNoNewPrivileges=true\n" in p2ptrain("--home", str(user), "service", "show").out

    assert not is_confined()
    (user / "bootstrap.json").write_text("{}")
    assert is_confined() is not systemd.find_cards().nvidia
    nvidia_smi.install(monkeypatch, user, "616.92", "8.9")
    assert not is_confined()
    monkeypatch.setattr(systemd, "is_server_install", lambda: True)
    assert is_confined()


@pytest.mark.parametrize(("codes", "starts"), [("0", 1), ("2", 1), ("4", 1), ("130", 3), ("11111", 4)])
def test_the_task_restarts_only_a_daemon_that_has_crashed(monkeypatch, tmp_path, codes, starts) -> None:
    """The Task Scheduler restarts only what fails to start (Microsoft's MS-TSCH, 2.5.4.2)."""
    monkeypatch.setattr(supervisor, "RESTART_S", 0.0)
    monkeypatch.setattr("p2ptrain.trainer.job_object.ending_children_at_exit", contextlib.nullcontext)
    script = (
        "import os, sys; log = open(os.environ['LOG'], 'ab'); log.write(b'.'); log.flush();"
        "sys.exit(int(sys.argv[1][log.tell() - 1]))"
    )
    code = supervisor.supervise([f"LOG={tmp_path / 'log'}", "--", sys.executable, "-Sc", script, codes])
    assert (len((tmp_path / "log").read_bytes()), code) == (starts, int(codes[starts - 1]))


def test_the_tasks_command_runs_the_daemon_from_outside_its_environment(tmp_path: Path) -> None:
    """An environment's pythonw.exe can be a console program (astral-sh/uv#19226)."""
    program = systemd.Program("test", sys.executable, ("-c", "import msgspec; exit(4)"), tmp_path)
    read = ET.fromstring(systemd.TaskScheduler(program).text().encode("utf-16"))
    python, words = (read.findtext(f".//{TASK}{name}") for name in ("Command", "Arguments"))
    assert Path(python).parent == Path(sys._base_executable).parent
    line = f'"{python}" {words}'
    assert subprocess.run(line if sys.platform == "win32" else shlex.split(line), check=False).returncode == 4
