"""p2ptrain about itself, and the way commands speak: to people, to programs, and when something fails."""

import errno
import os
import subprocess
import sys
from pathlib import Path

import click
import pytest

from p2ptrain.cli import about, update
from p2ptrain.cli.main import COMMANDS
from p2ptrain.cli.output import EXIT_CODES, Exit, explain
from p2ptrain.daemon.runtime import command_line
from p2ptrain.protocol.errors import NoAnswerError, NotRunningError, P2PTrainError, UnreachableError
from tests.daemon.helpers import Home, p2ptrain

PROGRAM = [sys.executable, "-m", "p2ptrain"]


# -- help ------------------------------------------------------------------------------------------


def test_without_a_command_it_says_how_things_are_and_what_comes_first(home: Home) -> None:
    said = home.call()
    assert said.code == 0
    assert said.out.splitlines()[0] == "○ not running: `p2ptrain start`"
    assert all(f"p2ptrain {name} " in said.out for name in about.FIRST)


def test_help_explains_a_command_as_its_own_option_does() -> None:
    assert p2ptrain("help", "swarm", "create").out == p2ptrain("swarm", "create", "--help").out
    assert "Every day" in p2ptrain("help").out
    assert "did you mean" in p2ptrain("help", "strat").err
    assert p2ptrain("help", "start", "now").code == 2


def test_every_exit_code_is_documented() -> None:
    shown = p2ptrain("help", "exit-codes").out
    assert set(EXIT_CODES) == set(Exit)
    for code in Exit:
        assert f"\n{int(code)} " in shown


def test_the_version_names_what_a_mistake_may_depend_on() -> None:
    answer = p2ptrain("version", "--json").json
    assert answer["schema"] == 1
    assert answer["torch"]
    assert answer["python"] in p2ptrain("version").out


# -- completion ------------------------------------------------------------------------------------


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_each_shell_is_told_how_to_complete(shell: str) -> None:
    said = p2ptrain("completion", shell)
    assert "_P2PTRAIN_COMPLETE" in said.out
    assert "in every new window" in said.err


def test_the_tab_key_completes_commands_without_importing_them() -> None:
    code = (
        "import sys; from p2ptrain.cli.main import main\ntry: main()\nfinally: print('torch' in sys.modules)"
    )
    asked = {"_P2PTRAIN_COMPLETE": "bash_complete", "COMP_WORDS": "p2ptrain st", "COMP_CWORD": "1"}
    done = subprocess.run(
        [sys.executable, "-c", code], env={**os.environ, **asked}, capture_output=True, text=True, check=True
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
    assert update.installation(tmp_path, tmp_path / "p2ptrain").update[0] == "git"


def test_a_script_is_told_the_command_and_a_person_is_asked(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = tmp_path / "made"
    touch = (sys.executable, "-c", f"open({str(made)!r}, 'w')")
    monkeypatch.setattr(update, "installation", lambda: update.Installation("hand", touch, touch))
    assert home.call("update").out == f"{command_line(*touch)}\n"
    assert home.call("update", stdin="n\n").code == Exit.INTERRUPTED
    assert not made.exists()
    assert home.call("update", "--yes").code == 0
    assert made.exists()


def test_an_update_that_fails_says_so(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    for command, problem in (
        (("/no/such/uv",), "cannot be run"),
        ((sys.executable, "-c", "exit(1)"), "failed"),
    ):
        found = update.Installation("hand", command, command)
        monkeypatch.setattr(update, "installation", lambda found=found: found)
        said = home.call("update", "--check")
        assert (said.code, problem in said.err) == (1, True)


# -- speaking --------------------------------------------------------------------------------------


def test_quiet_leaves_answers_and_errors(home: Home) -> None:
    home.found(task="digits")
    assert home.call("invite", "-q").err == ""
    assert home.call("-q", "invite").out.startswith("p2pt1")
    assert "not running" in home.call("-q", "status").err


# -- failing ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("error", "code", "words"),
    [
        (NotRunningError("it is off", "start it"), 3, "fix: start it"),
        (NoAnswerError("it hangs"), 5, "it hangs"),
        (UnreachableError("nobody"), 6, "nobody"),
        (P2PTrainError("no"), 1, "error: no"),
        (KeyboardInterrupt(), 130, "interrupted"),
        (click.Abort(), 130, "nothing was done"),
        (OSError(errno.ENOSPC, "No space left", "/a/b"), 1, "the disk is full (/a/b)"),
        (PermissionError(errno.EACCES, "Permission denied", "/a/b"), 1, "not allowed (/a/b)"),
    ],
)
def test_each_failure_is_a_sentence_and_a_code(
    error: BaseException, code: int, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert explain(error) == code
    said = capsys.readouterr().err
    assert words in said
    assert "Traceback" not in said


def test_a_mistake_of_ours_is_kept_for_a_programmer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert explain(ZeroDivisionError("by zero")) == 1
    said = capsys.readouterr().err
    assert "a mistake in p2ptrain: ZeroDivisionError: by zero" in said
    (file,) = tmp_path.iterdir()
    assert str(file) in said
    assert "ZeroDivisionError" in file.read_text()


def test_nobody_minds_a_reader_that_goes_away(home: Home) -> None:
    """As in `p2ptrain task list | head -1`."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as gone:
        done = subprocess.run(
            [*PROGRAM, "help", "exit-codes"], stdout=gone, stderr=subprocess.PIPE, check=False
        )
    assert (done.returncode, done.stderr) == (0, b"")


def test_what_is_read_by_programs_is_utf_8_wherever_it_is_written(home: Home) -> None:
    """As on Windows, where files and pipes have the old letters of a country."""
    home.found("--name", "Übung 🚀")
    spoken = {**os.environ, "PYTHONIOENCODING": "latin-1"}
    for words, shown in (([], "○ not running"), (["swarm", "list", "--json"], '"Übung 🚀"')):
        said = subprocess.run(
            [*PROGRAM, "--home", str(home.home), *words], capture_output=True, check=True, env=spoken
        )
        assert shown in said.stdout.decode()


def test_colours_are_for_terminals_that_want_them(home: Home) -> None:
    """A terminal of its own: `script` and its like are not everywhere."""
    pty = pytest.importorskip("pty")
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
