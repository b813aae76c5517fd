"""`resume`: train again after a pause."""

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import (
    yes_option,
)
from p2ptrain.cli.common.output import say
from p2ptrain.home.home import Home
from p2ptrain.operations.home import connect, daemon_status


@click.command(epilog="\b\nExample:\n  p2ptrain resume")
@yes_option
@pass_home
def resume(home: Home, yes: bool = False) -> None:
    """Resume training, as far as the [when] settings allow. This asks if the swarm needs more of you."""
    status = daemon_status(home)
    is_later_stage = status is not None and status.progress is not None and status.progress.stage > 1
    if status is not None and (is_later_stage or status.node.has_own_data):
        from p2ptrain.cli.common.consent import ask_if_more_is_needed

        ask_if_more_is_needed(home, status.swarm.id, yes)
    say(connect(home).resume().message)
