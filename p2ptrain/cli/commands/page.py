"""`page`: open the swarm's web page."""

import os
import sys

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import say
from p2ptrain.home.home import Home
from p2ptrain.operations.home import connect


@click.command(epilog="\b\nExamples:\n  p2ptrain page\n  p2ptrain page --no-open")
@click.option("--no-open", is_flag=True, help="Only print the address.")
@pass_home
def page(home: Home, no_open: bool) -> None:
    """Open the swarm's web page in your browser.

    Only this computer can see it. To show it to everyone, use `p2ptrain bootstrap --page`.
    """
    url = connect(home).page().message
    click.echo(url)
    say("this address works on this computer only, until the daemon stops")
    has_desktop = sys.platform != "linux" or os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY")
    if has_desktop and sys.stdout.isatty() and not no_open:
        click.launch(url)
