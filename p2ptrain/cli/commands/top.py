"""`top`: open the dashboard."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.commands.status import FILE
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import say
from p2ptrain.cli.common.progress import status_line_hidden
from p2ptrain.control.recording import read_recording
from p2ptrain.home.home import Home
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain.tui.theme import Graph


@click.command(
    epilog="\b\nExamples:\n  p2ptrain top\n  p2ptrain top --graph ascii\n  p2ptrain top --recorded run.jsonl"
)
@click.option(
    "--graph",
    type=click.Choice(["braille", "block", "ascii"]),
    default="braille",
    show_default=True,
    envvar="P2PTRAIN_GRAPH",
    help="Characters for graphs, if your font lacks braille (env: P2PTRAIN_GRAPH).",
)
@click.option("--recorded", type=FILE, metavar="FILE", help="Show a recording instead of the daemon.")
@click.option("--alone", type=FILE, metavar="FILE", help="Recording to plot next to this node's curve.")
@pass_home
def top(home: Home, graph: Graph, recorded: Path | None, alone: Path | None) -> None:
    """Open a live dashboard of training, peers and resource use."""
    show_top(home, graph, recorded, alone)


def show_top(
    home: Home, graph: Graph = "braille", recorded: Path | None = None, alone: Path | None = None
) -> None:
    """Run the terminal UI until the user closes it.

    Raises:
        ConfigError: a recording does not exist, or there is no terminal.
        ControlError: a recording comes from an incompatible version.
    """
    require_terminal()

    from p2ptrain.tui.app import Top
    from p2ptrain.tui.connection import Node, live, play

    points = [point for frame in read_recording(alone) for point in frame.points] if alone else []
    if recorded is not None:
        played = Top(play(list(read_recording(recorded))), None, graph, points)
        with status_line_hidden():
            played.run()
        return
    node = Node(home.path, home.control)
    with status_line_hidden():
        Top(live(node), node, graph, points).run()
    if home.control.exists():
        say("p2ptrain is still running in the background; stop it with `p2ptrain stop`")


def require_terminal() -> None:
    if not sys.stdout.isatty():
        raise ConfigError("the dashboard needs a terminal", "in scripts, use `p2ptrain status --json`")
