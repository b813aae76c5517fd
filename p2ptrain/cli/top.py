"""`top`: the terminal UI."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import say
from p2ptrain.cli.progress import others_speak
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain_tui.theme import Graph

    from p2ptrain.daemon.home import Home

FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(
    epilog="\b\nExamples:\n  p2ptrain top\n  p2ptrain top --graph ascii\n  p2ptrain top --recorded run.jsonl"
)
@click.option(
    "--graph",
    type=click.Choice(["braille", "block", "ascii"]),
    default="braille",
    show_default=True,
    envvar="P2PTRAIN_GRAPH",
    help="Characters for curves, for fonts that lack braille (also: P2PTRAIN_GRAPH).",
)
@click.option("--recorded", type=FILE, metavar="FILE", help="Show a recording instead of the daemon.")
@click.option("--alone", type=FILE, metavar="FILE", help="Draw this recording beside the own curve.")
@home_option
@click.pass_obj
def top(home: str | None, graph: "Graph", recorded: Path | None, alone: Path | None) -> None:
    """Watch the daemon: how it trains, with whom, and what it takes from this computer."""
    from p2ptrain.daemon.home import find_home

    show_top(find_home(home), graph, recorded, alone)


def show_top(
    home: "Home", graph: "Graph" = "braille", recorded: Path | None = None, alone: Path | None = None
) -> None:
    """Open the terminal UI until somebody closes it.

    Raises:
        ConfigError: there is no such recording, or no terminal.
        ControlError: it is of another version.
    """
    need_terminal()

    from p2ptrain_tui.app import Top
    from p2ptrain_tui.connection import Node, live, play

    from p2ptrain.control.recording import read_recording

    points = [point for frame in read_recording(alone) for point in frame.points] if alone else []
    if recorded is not None:
        played = Top(play(list(read_recording(recorded))), None, graph, points)
        with others_speak():
            played.run()
        return
    node = Node(home.path, home.control)
    with others_speak():
        Top(live(node), node, graph, points).run()
    if home.control.exists():
        say("p2ptrain goes on in the background; `p2ptrain stop` ends it")


def need_terminal() -> None:
    """Demand a screen to draw on.

    Raises:
        ConfigError: a file or another program reads what is written.
    """
    if not sys.stdout.isatty():
        raise ConfigError("this needs a terminal", "`p2ptrain status --json` is for programs")
