"""Commands and options match commands.txt, and examples use only those that exist."""

import contextlib
import re
import shlex
from pathlib import Path

import click
import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain.cli.main import COMMANDS, cli
from tests.cli.command_tree import ALL, examples
from tests.daemon.conftest import MakeHome

GOLDEN = Path(__file__).with_name("commands.txt")
ROOT = Path(__file__).parents[2]


every_command = pytest.mark.parametrize(("path", "command"), ALL, ids=[" ".join(path) for path, _ in ALL])


def describe(path: tuple[str, ...], command: click.Command) -> list[str]:
    arguments = [
        p.make_metavar(click.Context(command)) for p in command.params if p.param_type_name == "argument"
    ]
    lines = [" ".join(["p2ptrain", *path, *arguments])]
    for option in command.params:
        if isinstance(option, click.Option) and option.name != "quiet":  # every command has that
            names = ", ".join([*option.opts, *option.secondary_opts])
            takes = "" if option.is_flag else f" {option.make_metavar(click.Context(command))}"
            lines.append(f"    {names}{takes}")
    return lines


def describe_all() -> str:
    return "".join(f"{line}\n" for leaf in ALL for line in describe(*leaf))


def test_commands_and_options_match_the_golden_file() -> None:
    """After an intended change, run this module to update commands.txt."""
    assert describe_all() == GOLDEN.read_text("utf-8")


@every_command
def test_help_has_a_description_and_an_example(path: tuple[str, ...], command: click.Command) -> None:
    shown = p2ptrain(*path, "--help")
    assert shown.code == 0
    assert command.help
    assert "Example" in shown.out
    assert any(example[: len(path)] == list(path) for example in examples(command))


@every_command
def test_examples_use_options_that_exist(
    path: tuple[str, ...], command: click.Command, tmp_path: Path
) -> None:
    """`test_examples.py` also runs them."""
    for example in examples(command):
        (tmp_path / "journal").touch()
        words = [str(tmp_path / "journal") if word.endswith("/journal") else word for word in example]
        command.make_context(" ".join(path), words[len(path) :])


PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("[A-Z]*.md"))]
KNOWN = dict(ALL)
KNOWN |= {("invite",): KNOWN["invite", "make"], ("peers",): KNOWN["peers", "list"]}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_docs_mention_only_commands_and_options_that_exist(page: Path) -> None:
    """Placeholder values are not checked."""
    text = re.sub(r" \\\n\s*", " ", page.read_text("utf-8"))  # a command may go on in the next line
    parts = text.split("```")  # every second one is a block of commands
    mentioned = re.findall(r"`p2ptrain ([a-z][^`]*[^` ])`", "".join(parts[::2]))
    mentioned += re.findall(r"^(?:.*(?:&&|\$) )?p2ptrain ([a-z].*)", "\n".join(parts[1::2]), re.MULTILINE)
    for line in mentioned:
        words = shlex.split(re.split(r"\s{2,}|\s#| && | \| ", line)[0])
        named = next((n for n in range(len(words), 0, -1) if tuple(words[:n]) in KNOWN), 0)
        if not named:
            assert any(path[:-1] == tuple(words) for path in KNOWN), f"there is no `p2ptrain {line}`"
            continue
        with contextlib.suppress(click.BadParameter):
            try:
                KNOWN[tuple(words[:named])].make_context(line, words[named:])
            except click.NoSuchOption as error:
                pytest.fail(f"`p2ptrain {line}`: {error}")


def test_help_lists_every_command_with_its_summary() -> None:
    first, shown = p2ptrain("--help").out, p2ptrain("help", "--all").out
    assert sum(summary in first for _, summary in COMMANDS.values()) == 10
    for name, (_, summary) in COMMANDS.items():
        assert f"{name} " in shown
        assert summary in shown


def test_top_level_examples_use_commands_that_exist() -> None:
    named = [words[0] for words in examples(cli)]
    assert named
    assert set(named) <= set(COMMANDS)


@pytest.mark.parametrize(("typed", "meant"), [("stauts", "status"), ("invte", "invite"), ("strat", "start")])
def test_a_mistyped_command_suggests_the_closest(typed: str, meant: str) -> None:
    outcome = p2ptrain(typed)
    assert outcome.code == 2
    assert f"no command `{typed}`" in outcome.err
    assert f"did you mean `{meant}`?" in outcome.err


def test_a_mistyped_command_of_a_group_is_not_taken_for_a_name() -> None:
    for words, meant in ((["peers", "bann", "k3f7q2xw"], "ban"), (["invite", "lst"], "list")):
        outcome = p2ptrain(*words)
        assert outcome.code == 2
        assert f"no command `p2ptrain {words[0]} {words[1]}`" in outcome.err
        assert f"did you mean `{meant}`?" in outcome.err


def test_a_subcommand_may_follow_its_options(homes: MakeHome) -> None:
    home = homes("named")
    assert p2ptrain("--home", home.home, "swarm", "create").code == 0
    assert p2ptrain("invite", "--home", home.home, "-q", "list") == (0, "", "")


def test_a_mistyped_option_suggests_the_closest() -> None:
    outcome = p2ptrain("invite", "--expire", "1d")
    assert outcome.code == 2
    assert "--expires" in outcome.err


def test_home_may_come_before_or_after_the_command(homes: MakeHome) -> None:
    home = homes("named")
    assert p2ptrain("--home", home.home, "swarm", "create").code == 0
    before, after = (
        p2ptrain("--home", home.home, "swarm", "list", "--json"),
        p2ptrain("swarm", "list", "--json", "--home", home.home),
    )
    assert before == after
    assert len(before.json["swarms"]) == 1


def test_the_home_may_come_from_the_environment(homes: MakeHome, monkeypatch: pytest.MonkeyPatch) -> None:
    home = homes("named")
    monkeypatch.setenv("P2PTRAIN_HOME", str(home.home))
    assert p2ptrain("swarm", "create").code == 0
    assert (home.home / "identity.pem").exists()


def test_each_command_has_a_module_of_its_name():
    for name, (module, *_) in COMMANDS.items():
        assert module.partition(".")[0] == name.replace("try", "try_model")


if __name__ == "__main__":
    GOLDEN.write_text(describe_all(), "utf-8")
