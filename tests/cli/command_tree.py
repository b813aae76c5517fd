"""Lists every command, and the examples in its help."""

import shlex
from collections.abc import Iterator

import click

from p2ptrain.cli.main import cli


def leaves(group: click.Group, *path: str) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield every command that runs by itself, with its path."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            if command.invoke_without_command:
                yield (*path, name), command
            yield from leaves(command, *path, name)
        else:
            yield (*path, name), command


ALL = list(leaves(cli))


def examples(command: click.Command) -> list[list[str]]:
    """The command lines that a help text shows, without `p2ptrain` and what they are piped into."""
    lines = [line.strip() for line in (command.epilog or "").splitlines()]
    shown = [line.partition(" | ")[0] for line in lines if line.startswith("p2ptrain ")]
    return [shlex.split(line)[1:] for line in shown]
