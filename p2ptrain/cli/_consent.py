"""A member trains only in a stage that costs no more than it has agreed to.

The file `agreed` has the last manifest that the user accepted. Without it, that is the swarm's first.
"""

import sys

import click

from p2ptrain import _system
from p2ptrain.cli import plan
from p2ptrain.cli.context import find_swarm, settings_or_defaults
from p2ptrain.cli.output import warn
from p2ptrain.daemon.storage.home import Home
from p2ptrain.daemon.storage.swarms import SwarmFolder
from p2ptrain.net.trust.identity import write_private
from p2ptrain.planning import _stage
from p2ptrain.protocol.manifest import decode_manifest


def unagreed(folder: SwarmFolder) -> list[str]:
    """Return the costs that have risen since the user last agreed."""
    if folder.stage() == 1 or folder.root() is not None:
        return []
    file = folder.path / "agreed"
    current = folder.stage_manifest()
    agreed = _system.patiently(file.read_bytes) if file.exists() else folder.record().manifest
    return [] if agreed == current else _stage.rising(decode_manifest(agreed), decode_manifest(current))


def agree(folder: SwarmFolder, manifest: bytes) -> None:
    write_private(folder.path / "agreed", manifest)


def objection(folder: SwarmFolder) -> str:
    """Return why the daemon must pause, or ""."""
    rising = ", ".join(unagreed(folder))
    return rising and f"stage {folder.stage()} needs more {rising} than you agreed to"


def ask_if_costs_rose(home: Home, swarm: str | None, yes: bool) -> None:
    """Show a member a stage that costs more than it has agreed to, and ask. Until then its daemon pauses."""
    folder = find_swarm(home, swarm)
    if not (rising := unagreed(folder)):
        return
    shown = folder.stage_manifest()
    manifest = folder.manifest()
    config = settings_or_defaults(home)
    budget = plan.budget_for(home, manifest)
    warn(f"`{folder.title}` has moved on to stage {folder.stage()}, which needs more {', '.join(rising)}:")
    warn(
        "\n".join(
            [*plan.member_lines(manifest, config), f"  traffic      {plan.traffic(manifest, config, budget)}"]
        )
    )
    if yes or (sys.stdin.isatty() and click.confirm("Take part?", default=True, err=True)):
        plan.set_budget(home, budget)
        agree(folder, shown)
    else:
        warn("this computer pauses; to take part: `p2ptrain resume --yes`")
