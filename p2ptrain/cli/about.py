"""p2ptrain about itself: help, version, completion, and what it says when no command is given."""

import platform
import sys
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed

import click

from p2ptrain import __version__
from p2ptrain.cli.main import COMMANDS, cli
from p2ptrain.cli.output import EXIT_CODES, json_option, paint, say, table, write_json
from p2ptrain.protocol.errors import ControlError, NotRunningError

FIRST = ("demo", "start", "status", "stop", "join", "invite", "doctor")
"""What a person needs on the first day."""

PACKAGES = ("torch", "numpy", "aiohttp", "cryptography", "textual")
"""A mistake often depends on them."""

COMPLETION = {
    "bash": 'eval "$(p2ptrain completion bash)" in ~/.bashrc',
    "zsh": 'eval "$(p2ptrain completion zsh)" in ~/.zshrc',
    "fish": "p2ptrain completion fish | source  in ~/.config/fish/config.fish",
    "powershell": "p2ptrain completion powershell | Out-String | Invoke-Expression  in $PROFILE",
}


def greet(home: str | None) -> None:
    """Say in one line how things are, and what can be done first."""
    click.echo(f"{_state(home)}\n")
    click.echo("\n".join(f"  p2ptrain {name:<8} {COMMANDS[name][1]}" for name in FIRST))
    say("\n`p2ptrain --help` lists all commands")


def _state(home: str | None) -> str:
    from p2ptrain.cli.status import headline
    from p2ptrain.control.client import Client
    from p2ptrain.daemon.home import find_home

    try:
        return headline(Client(find_home(home).control).status())
    except NotRunningError:
        return f"{paint('○', 'warning')} not running: `p2ptrain start`"
    except ControlError as error:
        return f"{paint('✖', 'failure')} {error.message}: {error.hint}"


@click.command(
    "help",
    epilog="\b\nExamples:\n  p2ptrain help start\n  p2ptrain help swarm create\n  p2ptrain help exit-codes",
)
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
@click.pass_context
def help_(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Explain a command, or the exit codes."""
    if words == ("exit-codes",):
        click.echo(
            table([["CODE", "MEANING"], *([str(int(code)), text] for code, text in EXIT_CODES.items())])
        )
        return
    assert ctx.parent is not None
    command: click.Command = cli
    context = ctx.parent
    for word in words:
        if not isinstance(command, click.Group):
            raise click.UsageError(f"`{context.command_path}` has no commands below it.")
        _, found, _ = command.resolve_command(context, [word])
        assert found is not None
        command, context = found, click.Context(found, context, word)
    click.echo(command.get_help(context))


@click.command("version", epilog="\b\nExamples:\n  p2ptrain version\n  p2ptrain version --json")
@json_option
def version(json_file: str | None) -> None:
    """Show the versions of all that matters, and how p2ptrain was installed."""
    from p2ptrain.cli.update import installation

    facts = {
        "p2ptrain": __version__,
        "python": platform.python_version(),
        **{name: _version(name) for name in PACKAGES},
        "system": platform.platform(),
        "installed": installation().way,
        "executable": sys.executable,
    }
    if json_file is not None:
        write_json(facts, json_file)
        return
    for name, value in facts.items():
        click.echo(f"{name:<13} {value or 'missing'}")


def _version(package: str) -> str:
    try:
        return installed(package)
    except PackageNotFoundError:
        return ""


@click.command("completion", epilog="\b\nExamples:\n  p2ptrain completion bash\n  p2ptrain completion fish")
@click.argument("shell", type=click.Choice(list(COMPLETION)))
def completion(shell: str) -> None:
    """Write what SHELL must be told so that the Tab key completes commands and options."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"this version of click cannot complete for {shell}.")
    click.echo(kind(cli, {}, "p2ptrain", "_P2PTRAIN_COMPLETE").source())
    say(f"to have it in every new window, write: {COMPLETION[shell]}")
