"""Asks a member about a stage that costs more than it has agreed to."""

import sys

import click

from p2ptrain._operations.home import find_swarm, settings_or_defaults
from p2ptrain._operations.plans import plan_text
from p2ptrain._operations.plans.consent import agree, unagreed
from p2ptrain.cli._common.output import warn
from p2ptrain.daemon.storage.home import Home


def ask_if_costs_rose(home: Home, swarm: str | None, yes: bool) -> None:
    """Show a member a stage that costs more than it has agreed to, and ask. Until then its daemon pauses."""
    folder = find_swarm(home, swarm)
    if not (rising := unagreed(folder)):
        return
    shown = folder.stage_manifest()
    manifest = folder.manifest()
    config = settings_or_defaults(home)
    budget = plan_text.budget_for(home, manifest)
    warn(f"`{folder.title}` has moved on to stage {folder.stage()}, which needs more {', '.join(rising)}:")
    lines = plan_text.member_lines(manifest, config)
    warn("\n".join([*lines, f"  traffic      {plan_text.traffic(manifest, config, budget)}"]))
    if yes or (sys.stdin.isatty() and click.confirm("Take part?", default=True, err=True)):
        plan_text.set_budget(home, budget)
        agree(folder, shown)
    else:
        warn("this computer pauses; to take part: `p2ptrain resume --yes`")
