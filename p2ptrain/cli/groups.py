"""Groups of commands that are imported when they are called: `status` must answer at once."""

import difflib
import importlib
import re
from collections.abc import Iterator
from typing import Any

import click

from p2ptrain.cli.output import QUIET
from p2ptrain.protocol.errors import ConfigError

SUMMARY_CHARS = 62
"""What is left of 80 beside the longest name."""

HELP = ("-h", "--help")

NEAR = 0.75
"""So much alike are a command and its mistyped name; swarms may be called what they like otherwise. Guess."""

Places = dict[str, tuple[str, str]]
"""For each command its module in this folder, and its name there."""


def _remember_quiet(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    ctx.meta[QUIET] = value or ctx.meta.get(QUIET, False)


def quiet_option(command: Any) -> Any:
    """Add `-q`, which every command has."""
    return click.option(
        "-q",
        "--quiet",
        is_flag=True,
        is_eager=True,
        expose_value=False,
        callback=_remember_quiet,
        help="Say nothing but answers and errors.",
    )(command)


def summary(text: str) -> str:
    """Return the first sentence of a help text, or as much of it as has a place in a list of commands."""
    sentence = " ".join(text.partition("\n\n")[0].split()).partition(". ")[0].removesuffix(".")
    if len(sentence) > SUMMARY_CHARS:
        sentence = re.split(r"[;:,](?= )", sentence)[0]
    return f"{sentence}."


def _leaves(command: click.Command) -> Iterator[click.Command]:
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            yield from _leaves(inner)
    else:
        yield command


class Lazy(click.Group):
    """A group whose commands live in modules that are imported on use.

    Args:
        places: in the order in which they are listed.
    """

    def __init__(self, *args: Any, places: Places, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._places = places

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names, in the order of the table."""
        return list(self._places)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        """Import a command."""
        if name not in self._places:
            return None
        module, attribute = self._places[name]
        command: click.Command = getattr(importlib.import_module(f"p2ptrain.cli.{module}"), attribute)
        for leaf in _leaves(command):
            if not any(option.name == "quiet" for option in leaf.params):
                quiet_option(leaf)
                leaf.short_help = summary(leaf.help or "")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find a command, or suggest the nearest."""
        if args and args[0] not in self._places and not args[0].startswith("-"):
            near = difflib.get_close_matches(args[0], self._places, n=1)
            hint = f"did you mean `{near[0]}`?" if near else f"`{ctx.command_path} --help` lists them"
            raise ConfigError(f"there is no command `{args[0]}`", hint)
        return super().resolve_command(ctx, args)


class WithDefault(click.Group):
    """A group with one command that need not be named: `p2ptrain invite friends` makes one.

    Args:
        default: its name.
    """

    def __init__(self, *args: Any, default: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._default = default

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Put the command's name where it was left out, or before the options that it stands behind.

        Raises:
            ConfigError: the first word is nearly a command.
        """
        if not args or (args[0] not in self.commands and args[0] not in HELP):
            named = next((place for place, word in enumerate(args) if word in self.commands), None)
            near = difflib.get_close_matches(args[0], self.commands, 1, NEAR) if args else []
            if near:
                raise ConfigError(
                    f"there is no command `{ctx.command_path} {args[0]}`", f"did you mean `{near[0]}`?"
                )
            if named is None:
                args = [self._default, *args]
            else:
                args = [args[named], *args[:named], *args[named + 1 :]]
        return super().parse_args(ctx, args)
