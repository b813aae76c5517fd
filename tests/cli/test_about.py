"""Help, version, completion and update, and how commands print results and errors."""

import errno
import os
import shlex
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from lab.daemon.helpers import Home, p2ptrain
from p2ptrain.cli.commands import update
from p2ptrain.cli.common.output import EXIT_CODES, INTERNAL_ERROR, Exit, report_error
from p2ptrain.cli.main import COMMANDS, FIRST_COMMANDS
from p2ptrain.operations import updating
from p2ptrain.protocol.errors import NoAnswerError, NotRunningError, P2PTrainError, UnreachableError
from tests.systems import IS_WINDOWS

PROGRAM = [sys.executable, "-m", "p2ptrain"]


# -- help ------------------------------------------------------------------------------------------


def test_no_command_shows_the_state_and_the_first_commands(home: Home) -> None:
    outcome = home.call()
    assert outcome.code == 0
    assert "not running" in outcome.out.splitlines()[0]
    assert all(f"p2ptrain {name} " in outcome.out for name in FIRST_COMMANDS)


def test_the_help_command_matches_the_help_option() -> None:
    assert p2ptrain("help", "swarm", "create").out == p2ptrain("swarm", "create", "--help").out
    assert p2ptrain("help").out == p2ptrain("--help").out
    assert "did you mean" in p2ptrain("help", "strat").err
    assert p2ptrain("help", "start", "now").code == 2


def test_every_exit_code_is_documented() -> None:
    shown = p2ptrain("help", "exit-codes").out
    assert set(EXIT_CODES) == set(Exit)
    for code in Exit:
        assert f"\n{int(code)} " in shown


def test_version_works_without_a_clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert p2ptrain("version").code == 0
    monkeypatch.setattr(updating, "origin", dict)
    monkeypatch.setattr(
        updating, "installation", partial(updating.installation, tmp_path, tmp_path / "p2ptrain")
    )
    reply = p2ptrain("version", "--json").json
    assert (reply["schema"], reply["installed"]) == (1, "pip")
    assert reply["torch"]
    assert reply["python"] in p2ptrain("version").out


# -- completion ------------------------------------------------------------------------------------


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_each_shell_gets_a_completion_script(shell: str) -> None:
    outcome = p2ptrain("completion", shell)
    assert "_P2PTRAIN_COMPLETE" in outcome.out
    assert f"p2ptrain completion {shell}" in outcome.err


def test_the_tab_key_completes_commands_without_importing_them() -> None:
    code = (
        "import sys; from p2ptrain.cli.main import main\ntry: main()\nfinally: print('torch' in sys.modules)"
    )
    env = {"_P2PTRAIN_COMPLETE": "bash_complete", "COMP_WORDS": "p2ptrain st", "COMP_CWORD": "1"}
    done = subprocess.run(
        [sys.executable, "-c", code], env={**os.environ, **env}, capture_output=True, text=True, check=True
    )
    *found, torch = done.stdout.split()
    assert {one.removeprefix("plain,") for one in found} == {
        name for name in COMMANDS if name.startswith("st")
    }
    assert torch == "False"


# -- update ----------------------------------------------------------------------------------------


def test_a_clone_is_updated_by_git(tmp_path: Path) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / "pyproject.toml").touch()
    assert updating.installation(tmp_path, tmp_path / "p2ptrain").update[0] == "git"


def test_update_prints_the_command_in_a_script_and_asks_in_a_terminal(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = tmp_path / "made"
    touch = (sys.executable, "-c", f"open({str(made)!r}, 'w')")
    monkeypatch.setattr(update, "installation", lambda: updating.Installation("hand", touch, touch))
    quoted = subprocess.list2cmdline if IS_WINDOWS else shlex.join
    assert home.call("update").out == f"{quoted(touch)}\n"
    assert home.call("update", stdin="n\n").code == (0 if IS_WINDOWS else Exit.INTERRUPTED)
    assert not made.exists()
    assert home.call("update", "--yes").code == 0
    assert made.exists() != IS_WINDOWS, "Windows cannot replace a program that runs"


@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_the_check_says_yes_or_no(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def git(*words: object) -> None:
        who = "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"
        subprocess.run(["git", *who, *map(str, words)], check=True, capture_output=True)

    source, clone = tmp_path / "source", tmp_path / "clone"
    git("init", source)
    git("-C", source, "commit", "--allow-empty", "-m", "first")
    git("clone", source, clone)
    (clone / "pyproject.toml").touch()
    monkeypatch.setattr(update, "installation", lambda: updating.installation(tmp_path, clone / "p2ptrain"))
    monkeypatch.setattr(updating, "build", lambda *_: "the same")
    assert home.call("update", "--check").out == "p2ptrain is up to date\n"
    git("-C", source, "commit", "--allow-empty", "-m", "second")
    assert home.call("update", "--check").out.startswith("a newer version is available")
    git("-C", clone, "pull")
    assert home.call("update", "--check").out == "p2ptrain is up to date\n"
    monkeypatch.setattr(updating, "build", lambda *package: str(package))  # pulled, but not installed
    assert home.call("update", "--check").out.startswith("a newer version is available")


def test_a_failed_update_is_reported(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    for command, problem in (
        (("/no/such/uv",), "cannot be run"),
        ((sys.executable, "-c", "exit(1)"), "failed"),
    ):
        found = updating.Installation("hand", command, command)
        monkeypatch.setattr(update, "installation", lambda found=found: found)
        outcome = home.call("update", "--check")
        assert (outcome.code, problem in outcome.err) == (1, True)


# -- output ----------------------------------------------------------------------------------------


def test_quiet_keeps_results_and_errors(home: Home) -> None:
    home.found(task="digits")
    assert home.call("invite", "-q").err == ""
    assert home.call("-q", "invite").out.startswith("p2pt1")
    assert "not running" in home.call("-q", "status").err


def test_logs_are_followed_across_a_rotation(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    log = home.home / "daemon.log"
    log.write_text("the old file\n")
    changes = [log.unlink, lambda: None, lambda: log.write_text("the new one\n")]

    def sleep(_: float) -> None:
        if not changes:
            raise KeyboardInterrupt
        changes.pop(0)()

    monkeypatch.setattr("p2ptrain.cli.commands.logs.time", SimpleNamespace(sleep=sleep))
    assert home.call("logs", "-f").out == "the old file\nthe new one\n"


# -- errors ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        (NotRunningError("it is off", "start it"), 3, "fix: start it"),
        (NoAnswerError("it hangs"), 5, "it hangs"),
        (UnreachableError("nobody"), 6, "nobody"),
        (P2PTrainError("no"), 1, "error: no"),
        (KeyboardInterrupt(), 130, "interrupted"),
        (click.Abort(), 130, "nothing was done"),
        (OSError(errno.ENOSPC, "No space left", "/a/b"), 1, f"the disk is full ({Path('/a/b')})"),
        (PermissionError(errno.EACCES, "Permission denied", "/a/b"), 1, "denied (/a/b)"),
    ],
)
def test_each_error_has_a_message_and_an_exit_code(
    error: BaseException, code: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert report_error(error) == code
    outcome = capsys.readouterr().err
    assert words in outcome
    assert "Traceback" not in outcome


def test_an_internal_error_saves_its_traceback(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert report_error(ZeroDivisionError("by zero")) == 1
    outcome = capsys.readouterr().err
    assert f"{INTERNAL_ERROR}: ZeroDivisionError" in outcome
    (file,) = tmp_path.iterdir()
    assert str(file) in outcome
    assert "ZeroDivisionError" in file.read_text()


def test_a_closed_pipe_is_not_an_error(home: Home) -> None:
    """As in `p2ptrain task list | head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as gone:
        done = subprocess.run(
            [*PROGRAM, "help", "exit-codes"], stdout=gone, stderr=subprocess.PIPE, check=False
        )
    assert (done.returncode, done.stderr) == (0, b"")


def test_piped_output_is_always_utf_8(home: Home) -> None:
    """On Windows, files and pipes default to a legacy code page."""
    home.found("--name", "Übung 🚀")
    env = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    for words, shown in (([], "○ not running"), (["swarm", "list", "--json"], '"Übung 🚀"')):
        outcome = subprocess.run(
            [*PROGRAM, "--home", str(home.home), *words], capture_output=True, check=True, env=env
        )
        assert shown in outcome.stdout.decode()


def test_terminals_get_colour_unless_no_color_is_set(home: Home) -> None:
    pty = pytest.importorskip("pty", reason="Windows and Wine lack pseudo-terminals")
    for variables, coloured in (({}, True), ({"NO_COLOR": "1"}, False)):
        master, slave = pty.openpty()
        subprocess.run(
            [*PROGRAM, "--home", str(home.home)],
            stdout=slave,
            stderr=subprocess.DEVNULL,
            check=True,
            env={**os.environ, **variables},
        )
        os.close(slave)
        assert (b"\x1b[" in os.read(master, 4096)) is coloured
        os.close(master)
