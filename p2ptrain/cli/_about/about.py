"""`help`, `version` and `completion`."""

import platform
import sys
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed

import click

from p2ptrain import __version__
from p2ptrain.cli._common.output import EXIT_CODES, json_option, print_result, say, table
from p2ptrain.cli.main import LISTS_ALL
from p2ptrain.protocol.errors import P2PTrainError

PACKAGES = ("torch", "numpy", "aiohttp", "cryptography", "textual")
"""The dependencies that matter most in a bug report."""

COMPLETION = {
    "bash": 'eval "$(p2ptrain completion bash)" in ~/.bashrc',
    "zsh": 'eval "$(p2ptrain completion zsh)" in ~/.zshrc',
    "fish": "p2ptrain completion fish | source  in ~/.config/fish/config.fish",
    "powershell": "p2ptrain completion powershell | Out-String | Invoke-Expression  in $PROFILE",
}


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


@click.command("version", epilog="\b\nExamples:\n  p2ptrain version\n  p2ptrain version --json")
@json_option
def version(json_file: str | None) -> None:
    """Show the versions of p2ptrain and its dependencies, and how it was installed."""
    from p2ptrain._operations.updating import installation, installer

    try:
        method = installation().method
    except P2PTrainError:  # only `update` needs to know the source
        method, _ = installer()
    facts = {
        "p2ptrain": __version__,
        "python": platform.python_version(),
        **{name: package_version(name) for name in PACKAGES},
        "system": platform.platform(),
        "installed": method,
        "executable": sys.executable,
    }
    text = "\n".join(f"{name:<13} {value or 'missing'}" for name, value in facts.items())
    print_result(facts, text, json_file)


def package_version(package: str) -> str:
    try:
        return installed(package)
    except PackageNotFoundError:
        return ""


@click.command("completion", epilog="\b\nExamples:\n  p2ptrain completion bash\n  p2ptrain completion fish")
@click.argument("shell", type=click.Choice(list(COMPLETION)))
def completion(shell: str) -> None:
    """Print the script that sets up tab completion in your shell."""
    from click.shell_completion import get_completion_class

    completer = get_completion_class(shell)
    if completer is None:
        raise click.UsageError(f"this version of click has no completion for {shell}.")
    root = click.get_current_context().find_root().command
    click.echo(completer(root, {}, "p2ptrain", "_P2PTRAIN_COMPLETE").source())
    say(f"to enable it in every new shell, put {COMPLETION[shell]}")
