"""The entry point and the command groups. Commands are imported on use, so that `status` starts quickly."""

import builtins
import difflib
import importlib
import io
import keyword
import os
import re
import sys
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import click
from click.shell_completion import CompletionItem

from p2ptrain import __version__
from p2ptrain.cli.common import streams, subject
from p2ptrain.cli.common.options import HOME_HELP
from p2ptrain.cli.common.output import QUIET, Exit, paint, report_error, say
from p2ptrain.cli.common.progress import status_line
from p2ptrain.cli.common.terminal import Terminal
from p2ptrain.operations import frontend
from p2ptrain.protocol.errors import ConfigError, ControlError, NotRunningError
from p2ptrain.system import garbage, torch_settings

frontend.install(Terminal())

COMMANDS = {
    "start": ("start", "Train in a swarm, or alone until others join."),
    "bootstrap": ("bootstrap", "Admit, introduce and relay for a swarm, without training."),
    "stop": ("stop", "Save a checkpoint and stop the daemon."),
    "pause": ("pause", "Pause training; the daemon keeps running."),
    "resume": ("resume", "Resume training."),
    "status": ("status", "Show what the daemon is doing, and why."),
    "top": ("top", "Open the dashboard: curves, peers, network and settings."),
    "logs": ("logs", "Show the daemon's log."),
    "join": ("join", "Join a swarm by link, by invite or on the local network."),
    "swarms": ("swarms", "Find public swarms."),
    "invite": ("invite", "Invite others to your swarm."),
    "publish": ("publish", "Describe your swarm in public, and let anyone join."),
    "unpublish": ("unpublish", "Make your swarm private again."),
    "privacy": ("privacy", "Show what leaves this computer of your files."),
    "peers": ("peers", "List, ban or rename peers."),
    "swarm": ("swarm.command", "Manage swarms and their members."),
    "export": ("export", "Export the trained weights with a model card."),
    "collect": ("collect", "Fetch the final model of a swarm of scripts."),
    "evaluate": ("evaluate", "Evaluate weights on a task's data."),
    "try": ("try_model", "Try the model on a prompt, an image, a table or a folder."),
    "report": ("report.command", "Write an HTML report on a swarm."),
    "page": ("page", "Open the swarm's web page in your browser."),
    "history": ("history", "Show the training history."),
    "credit": ("credit", "Show what members have contributed."),
    "task": ("task.command", "List, create, check and run tasks."),
    "strategy": ("strategy", "Inspect a strategy, or check your own."),
    "advise": ("advise", "Recommend a strategy for your task and network."),
    "demo": ("demo", "Watch several daemons train one model on this computer."),
    "simulate": ("simulate", "Simulate a swarm in virtual time, with faults."),
    "service": ("service", "Start p2ptrain automatically with this computer."),
    "doctor": ("doctor", "Diagnose problems and suggest fixes."),
    "bench": ("bench.command", "Run benchmarks."),
    "config": ("config", "Show and change settings."),
    "replay": ("replay", "Replay a run's journal and report any differences."),
    "identity": ("identity", "Show, back up or restore this computer's identity."),
    "help": ("help", "Show help for a command, or list the exit codes."),
    "version": ("version", "Show the versions of p2ptrain and its dependencies."),
    "update": ("update", "Update p2ptrain."),
    "completion": ("completion", "Set up tab completion for your shell."),
}
"""The module and summary of each command, in the order of `help --all`."""

SECTIONS = {
    "start": "Everyday commands",
    "join": "Swarms and members",
    "export": "Results",
    "task": "Tasks and strategies",
    "service": "This computer",
    "help": "About p2ptrain",
}
"""Section titles in `help --all`, keyed by each section's first command."""

FIRST_COMMANDS = ("start", "join", "invite", "status", "top", "pause", "stop", "try", "export", "doctor")
"""What most people need. `help --all` sets `LISTS_ALL` to show the others."""

LISTS_ALL = "p2ptrain.lists_all"

EPILOG = """\b
Train a language model on your own text:
  p2ptrain start --task text --data my.txt

\b
Fine-tune one on conversations, for Ollama:
  p2ptrain start --task text --data chats.jsonl --set lora=8 --set model=NAME
  p2ptrain export --as gguf

\b
Help someone else's swarm, or watch one on this computer:
  p2ptrain join "LINK"
  p2ptrain demo

`p2ptrain help --all` lists every command, and `p2ptrain help COMMAND` explains one.
"""

SUMMARY_CHARS = 62
"""The space left in 80 columns next to the longest command name."""

HELP = ["-h", "--help"]

TYPO_SIMILARITY = 0.75
"""A word this similar to a command is taken for a typo rather than a swarm name (guess)."""


def _remember_quiet(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    ctx.meta[QUIET] = value or ctx.meta.get(QUIET, False)


quiet_option = click.option(
    "-q",
    "--quiet",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_remember_quiet,
    help="Print only results and errors.",
)


def summary(text: str) -> str:
    """Return the first sentence of a help text, shortened to fit a command list."""
    sentence = " ".join(text.partition("\n\n")[0].split()).partition(". ")[0].removesuffix(".")
    if len(sentence) > SUMMARY_CHARS:
        sentence = re.split(r"[;:,](?= )", sentence)[0]
    return f"{sentence}."


def _leaves(command: click.Command) -> Iterator[click.Command]:
    if isinstance(command, click.Group):
        if command.invoke_without_command:
            yield command
        for inner in command.commands.values():
            yield from _leaves(inner)
    else:
        yield command


class DefaultGroup(click.Group):
    """A group with a default command: `p2ptrain invite friends` means `p2ptrain invite make friends`."""

    def __init__(self, *args: Any, default: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._default = default

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move the command name to the front, or insert the default. Raise ConfigError for a likely typo."""
        if not args or (args[0] not in self.commands and args[0] not in HELP):
            named = next((index for index, word in enumerate(args) if word in self.commands), None)
            near = difflib.get_close_matches(args[0], self.commands, 1, TYPO_SIMILARITY) if args else []
            if near:
                raise ConfigError(
                    f"there is no command `{ctx.command_path} {args[0]}`", f"did you mean `{near[0]}`?"
                )
            if named is None:
                args = [self._default, *args]
            else:
                args = [args[named], *args[:named], *args[named + 1 :]]
        return super().parse_args(ctx, args)


class RootGroup(click.Group):
    """The top-level `p2ptrain` group, which imports its commands on use."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        """Import a command and add `--quiet` to it."""
        if name not in COMMANDS:
            return None
        function = f"{name}_" if keyword.iskeyword(name) or hasattr(builtins, name) else name
        module = importlib.import_module(f"p2ptrain.cli.commands.{COMMANDS[name][0]}")
        command: click.Command = getattr(module, function)
        for leaf in _leaves(command):
            if not any(option.name == "quiet" for option in leaf.params):
                quiet_option(leaf)
                leaf.short_help = summary(leaf.help or "")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find a command, or suggest the closest match."""
        if args and args[0] not in COMMANDS and not args[0].startswith("-"):
            near = difflib.get_close_matches(args[0], COMMANDS, n=1)
            hint = (
                f"did you mean `{near[0]}`?"
                if near
                else f"`{ctx.command_path} help --all` lists the commands"
            )
            raise ConfigError(f"there is no command `{args[0]}`", hint)
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names without importing the commands."""
        found = [CompletionItem(name, help=text) for name, (_, text) in COMMANDS.items()]
        matches = [item for item in found if item.value.startswith(incomplete)]
        return matches or super().shell_complete(ctx, incomplete)

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command with a status line."""
        try:
            with streams.closed_pipes(), status_line(ctx):
                return super().invoke(ctx)
        except BrokenPipeError as error:  # click would treat this as a failure
            return report_error(error)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without importing any."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, (_, text) in COMMANDS.items():
            if name in SECTIONS:
                rows = sections.setdefault(SECTIONS[name], [])
            rows.append((name, text))
        if not ctx.meta.get(LISTS_ALL):
            sections = {"Commands": [(name, COMMANDS[name][1]) for name in FIRST_COMMANDS]}
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows, col_max=12)


@click.group(
    cls=RootGroup, epilog=EPILOG, context_settings={"help_option_names": HELP}, invoke_without_command=True
)
@click.option("--home", metavar="DIR", help=HOME_HELP)
@quiet_option
@click.version_option(__version__, prog_name="p2ptrain")
@click.pass_context
def cli(ctx: click.Context, home: str | None) -> None:
    """Train one PyTorch model together with other people's computers."""
    ctx.obj = home
    ctx.color = False if os.environ.get("NO_COLOR") else None
    if ctx.invoked_subcommand is None:
        click.echo(f"{_daemon_state(home)}\n")
        click.echo("\n".join(f"  p2ptrain {name:<8} {COMMANDS[name][1]}" for name in FIRST_COMMANDS))
        say("\n`p2ptrain --help` has examples, and `p2ptrain help --all` lists all commands")


def _daemon_state(home: str | None) -> str:
    from p2ptrain.cli.commands.status import headline
    from p2ptrain.control.client import Client
    from p2ptrain.home.home import find_home

    try:
        return headline(Client(find_home(home).control).status())
    except NotRunningError:
        return f"{paint('○', 'warning')} not running: `p2ptrain start`"
    except ControlError as error:
        return f"{paint('✖', 'failure')} {error.message}: {error.hint}"


def use_utf8() -> None:
    """Write UTF-8 to files and pipes, and replace characters that a terminal cannot show or has garbled."""
    if isinstance(sys.stdin, io.TextIOWrapper) and sys.stdin.isatty():
        sys.stdin.reconfigure(errors="replace")  # Backspace can leave half of a letter
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding=None if stream.isatty() else "utf-8", errors="replace")


def enable_escape_codes() -> None:
    """Enable ANSI escape codes, which the legacy Windows console otherwise prints literally."""
    if sys.platform == "win32":
        import ctypes

        kernel, mode = ctypes.WinDLL("kernel32"), ctypes.c_uint32()
        kernel.GetStdHandle.restype = ctypes.c_void_p
        for stream in (-11, -12):  # STD_OUTPUT_HANDLE, STD_ERROR_HANDLE
            handle = ctypes.c_void_p(kernel.GetStdHandle(stream))
            if kernel.GetConsoleMode(handle, ctypes.byref(mode)):
                kernel.SetConsoleMode(handle, mode.value | 4)  # ENABLE_VIRTUAL_TERMINAL_PROCESSING


def main() -> None:
    garbage.put_off()
    torch_settings.apply()
    sys.exit(run_command())


def run_command() -> int:
    """Run the command in `sys.argv`, turning any error into a message and an exit code."""
    streams.supply_missing()
    subject.begin_command()
    use_utf8()
    enable_escape_codes()
    try:
        # click returns the code of a `click.exceptions.Exit`.
        code: int = cli.main(prog_name="p2ptrain", standalone_mode=False) or Exit.OK
        sys.stdout.flush()
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - users never see a traceback
        code = report_error(error)
        streams.keep_unseen_error()
    if code in (Exit.USAGE, Exit.REFUSED) and ("--started-by", "launchd") in pairwise(sys.argv):
        code = Exit.OK  # launchd restarts on any other code, but only the user can fix these errors
    return code
