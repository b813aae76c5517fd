"""`completion`: set up tab completion for a shell."""

import click

from p2ptrain.cli.common.output import say

COMPLETION = {
    "bash": 'eval "$(p2ptrain completion bash)" in ~/.bashrc',
    "zsh": 'eval "$(p2ptrain completion zsh)" in ~/.zshrc',
    "fish": "p2ptrain completion fish | source  in ~/.config/fish/config.fish",
    "powershell": "p2ptrain completion powershell | Out-String | Invoke-Expression  in $PROFILE",
}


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
