"""`collect`: fetch the final model of a swarm of scripts, without the script."""

import math

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import DURATION
from p2ptrain.cli.common.progress import waiting
from p2ptrain.home.home import Home
from p2ptrain.operations.home import find_swarm
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.errors import ConfigError


@click.command(epilog="\b\nExample:\n  p2ptrain collect --timeout 2h")
@click.argument("swarm", required=False)
@click.option("--timeout", "timeout_s", type=DURATION, help="How long to wait; by default for ever.")
@pass_home
def collect(home: Home, swarm: str | None, timeout_s: float | None) -> None:
    """Fetch the final model of SWARM, if your script ended before the others did.

    It waits for a member whose script finishes, or who runs this command too. Without the script, the weights
    are checked by their hash but not evaluated.
    """
    folder = find_swarm(home, swarm)
    if not (folder.manifest().is_attached and folder.manifest().steps):
        raise ConfigError(
            f"`{folder.title}` is no swarm of scripts with planned steps", "use `p2ptrain export`"
        )
    load_torch()
    from p2ptrain.attached.collecting import collect_result

    with waiting("waiting for a member that has the final model"):
        digest = collect_result(str(home.path), folder.swarm.hex(), timeout_s or math.inf)
    click.echo(f"agreed on the final model {digest[:12]}; `p2ptrain export` writes it")
