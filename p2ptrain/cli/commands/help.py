"""`help`: explain a command, or list the exit codes."""

import click

from p2ptrain.cli.common.output import EXIT_CODES
from p2ptrain.cli.main import LISTS_ALL
from p2ptrain.display.formatting import table


@click.command(
    "help",
    epilog="\b\nExamples:\n  p2ptrain help --all\n  p2ptrain help swarm create\n  p2ptrain help exit-codes",
)
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
@click.option("-a", "--all", "lists_all", is_flag=True, help="List every command.")
@click.pass_context
def help_(ctx: click.Context, words: tuple[str, ...], lists_all: bool = False) -> None:
    """Show help for a command, or list the exit codes."""
    if words == ("exit-codes",):
        click.echo(
            table([["CODE", "MEANING"], *([str(int(code)), text] for code, text in EXIT_CODES.items())])
        )
        return
    ctx.meta[LISTS_ALL] = lists_all
    context = ctx.find_root()
    command = context.command
    for word in words:
        if not isinstance(command, click.Group):
            raise click.UsageError(f"`{context.command_path}` has no subcommands.")
        _, found, _ = command.resolve_command(context, [word])
        assert found is not None
        command, context = found, click.Context(found, context, word)
    click.echo(command.get_help(context))
