"""The command line. Commands are imported when they are called: `status` must answer at once."""

import builtins
import io
import keyword
import os
import sys
from itertools import pairwise
from typing import Any

import click
from click.shell_completion import CompletionItem

from p2ptrain import __version__
from p2ptrain.cli.groups import Lazy, quiet_option
from p2ptrain.cli.output import Exit
from p2ptrain.cli.progress import no_silence

COMMANDS = {
    "start": ("start", "Train: in a swarm, or alone until others join."),
    "bootstrap": ("bootstrap", "Help a swarm without training: admit, introduce, relay."),
    "stop": ("start", "Save and end the daemon."),
    "pause": ("start", "Stop the work; the daemon stays."),
    "resume": ("start", "Go on with the work."),
    "status": ("status", "Show what the daemon is doing, and why."),
    "top": ("top", "Watch it in the terminal: curves, peers, network, settings."),
    "logs": ("logs", "Show what the daemon said."),
    "join": ("swarm", "Join a swarm by invite, or ask one nearby."),
    "invite": ("invite", "Make an invite for others."),
    "peers": ("peers", "List the members; ban one, or name one yourself."),
    "swarm": ("swarm", "Make, list, show or leave swarms; let members go."),
    "export": ("results", "Write the trained weights as a file, with a card."),
    "evaluate": ("results", "Measure weights on a task's data."),
    "try": ("results", "See what the net can do now."),
    "report": ("report", "Write what became of a swarm as one page."),
    "history": ("logs", "Show how training went on."),
    "task": ("task", "List tasks, check your own, train one alone."),
    "strategies": ("strategy", "Say what each way of cooperating does, and what can be set."),
    "strategy": ("strategy", "Look at one strategy, try your own."),
    "advise": ("advise", "Say which strategy fits a task, computers and lines, and why."),
    "demo": ("demo", "Watch several real daemons train one network on this computer."),
    "simulate": ("simulate", "Run a whole swarm in virtual time, with faults."),
    "service": ("service", "Let p2ptrain start with this computer."),
    "doctor": ("doctor", "Look for what is wrong, and say what to do about it."),
    "bench": ("bench", "Measure this computer."),
    "config": ("config", "Show and change the settings."),
    "replay": ("simulate", "Live the journal of a run again and compare."),
    "identity": ("identity", "Show, back up or restore who this computer is to others."),
    "help": ("about", "Explain a command, or the exit codes."),
    "version": ("about", "Show the versions of all that matters."),
    "update": ("update", "Find a newer p2ptrain, in the way it was installed."),
    "completion": ("about", "Let the shell complete commands."),
}

SECTIONS = {
    "start": "Every day",
    "join": "Swarms and members",
    "export": "Results",
    "task": "Tasks and strategies",
    "service": "This computer",
    "help": "p2ptrain itself",
}
"""The first command of each section of the list."""

EPILOG = """\b
Examples:
  p2ptrain demo                     three daemons train together, right here
  p2ptrain start                    train; `p2ptrain invite` lets others in
  p2ptrain join p2pt1… --start      help a swarm that you were invited to

\b
`p2ptrain help start` explains a command, `p2ptrain help exit-codes` what scripts may rely on.
"""


def _function(name: str) -> str:
    """Return what Python calls a command: some names are its own."""
    return f"{name}_" if keyword.iskeyword(name) or hasattr(builtins, name) else name


class Commands(Lazy):
    """All that people type after `p2ptrain`."""

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete commands from the table: a person waits at the Tab key."""
        found = [CompletionItem(name, help=text) for name, (_, text) in COMMANDS.items()]
        return [one for one in found if one.value.startswith(incomplete)] or super().shell_complete(
            ctx, incomplete
        )

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command, which is never silent for long."""
        try:
            with no_silence(ctx):
                return super().invoke(ctx)
        except BrokenPipeError as error:  # click would end with a failure
            from p2ptrain.cli.output import explain

            return explain(error)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without importing any."""
        sections: dict[str, list[tuple[str, str]]] = {}
        for name, (_, text) in COMMANDS.items():
            if name in SECTIONS:
                rows = sections.setdefault(SECTIONS[name], [])
            rows.append((name, text))
        for title, rows in sections.items():
            with formatter.section(title):
                formatter.write_dl(rows, col_max=12)


@click.group(
    cls=Commands,
    places={name: (module, _function(name)) for name, (module, _) in COMMANDS.items()},
    epilog=EPILOG,
    context_settings={"help_option_names": ["-h", "--help"]},
    invoke_without_command=True,
)
@click.option("--home", metavar="DIR", help="Folder for everything (also: P2PTRAIN_HOME).")
@quiet_option
@click.version_option(__version__, prog_name="p2ptrain")
@click.pass_context
def cli(ctx: click.Context, home: str | None) -> None:
    """Train one PyTorch network together with other people's computers."""
    ctx.obj = home
    ctx.color = False if os.environ.get("NO_COLOR") else None
    if ctx.invoked_subcommand is None:
        from p2ptrain.cli.about import greet

        greet(home)


def home_option(command: Any) -> Any:
    """Let `--home` stand after the command too."""

    def remember(ctx: click.Context, _: click.Parameter, value: str | None) -> None:
        if value is not None:
            ctx.obj = value

    return click.option(
        "--home",
        metavar="DIR",
        expose_value=False,
        is_eager=True,
        callback=remember,
        help="Folder for everything (also: P2PTRAIN_HOME).",
    )(command)


def speak_unicode() -> None:
    """Write UTF-8 into files and pipes; a terminal that lacks a letter shows another one."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding=None if stream.isatty() else "utf-8", errors="replace")


def enable_escape_codes() -> None:
    """The old console of Windows prints them as letters until it is told otherwise."""
    if sys.platform == "win32":
        import ctypes

        kernel, mode = ctypes.WinDLL("kernel32"), ctypes.c_uint32()
        kernel.GetStdHandle.restype = ctypes.c_void_p
        for stream in (-11, -12):  # STD_OUTPUT_HANDLE, STD_ERROR_HANDLE
            handle = ctypes.c_void_p(kernel.GetStdHandle(stream))
            if kernel.GetConsoleMode(handle, ctypes.byref(mode)):
                kernel.SetConsoleMode(handle, mode.value | 4)  # ENABLE_VIRTUAL_TERMINAL_PROCESSING


def main() -> None:
    """Run a command; errors become a sentence and an exit code."""
    speak_unicode()
    enable_escape_codes()
    try:
        # What a command ends with by `click.exceptions.Exit` comes back as a number.
        code: int = cli.main(prog_name="p2ptrain", standalone_mode=False) or Exit.OK
        if sys.stdout is not None:  # Windows has a Python without
            sys.stdout.flush()
    except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - a person waits for a sentence
        from p2ptrain.cli.output import explain

        code = explain(error)
    if code in (Exit.USAGE, Exit.REFUSED) and ("--started-by", "launchd") in pairwise(sys.argv):
        code = Exit.OK  # launchd restarts after every other code, and these need the owner
    sys.exit(code)
