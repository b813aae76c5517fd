"""Asks the user before anything leaves of private files, and when a swarm needs more than was agreed."""

import os
import sys
from contextlib import suppress

import click

from p2ptrain.cli.common.output import say, warn
from p2ptrain.display import brevity
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.home import find_swarm, settings_or_defaults
from p2ptrain.operations.plans import plan_text
from p2ptrain.operations.plans.consent import agree, read_anew, unagreed
from p2ptrain.operations.privacy import screen
from p2ptrain.planning.stage import FILES

QUESTION = "Let this leave?"


def ask_before_others_come(folder: SwarmFolder, yes: bool) -> None:
    """Show the founder what leaves, and ask, unless that has been done. Raises click.Abort."""
    if screen.is_due(folder):
        ask_about(screen_of(folder), yes)
    if not consent.is_given(folder) and folder.root() is not None:
        consent.give(folder, folder.swarm_state())


def screen_of(folder: SwarmFolder, path: str = "") -> list[str]:
    """Return what leaves of the swarm's files, or of those at `path` that are about to replace them."""
    from p2ptrain.data.sources.ledger import only_consult

    # The user may yet decline other files, so they stay out of the ledger.
    only_consult(folder.files, folder.checkpoint if path else None)
    try:
        shown = path or folder.own_data().path
        return screen.short(folder.manifest(), shown, folder.files, is_founder=folder.root() is not None)
    finally:
        only_consult(folder.files, None)


def ask_about(lines: list[str], yes: bool) -> None:
    """Show a screen, and raise click.Abort if the user declines. A script without a terminal goes on."""
    asks = not yes and _can_answer()
    (warn if asks else say)("\n".join(lines))
    if asks:
        click.confirm(brevity.with_more(QUESTION), abort=True, err=True)


def _can_answer() -> bool:
    """A script that was started in a terminal must not wait at a question that it has thrown away."""
    with suppress(OSError, ValueError):
        if sys.platform != "win32" and os.path.samestat(os.fstat(sys.stderr.fileno()), os.stat(os.devnull)):
            return False
    return sys.stdin.isatty()


def ask_if_more_is_needed(home: Home, swarm: str | None, yes: bool) -> None:
    """Show a member what has grown since it agreed, and ask. Until it agrees, its daemon pauses."""
    folder = find_swarm(home, swarm)
    state = folder.swarm_state()
    shown = folder.stage_manifest()
    manifest = folder.manifest()
    rising = unagreed(folder)
    is_public = consent.has_audience_grown(folder, manifest, state)
    if not (rising or is_public):
        return
    budget = plan_text.budget_for(home, manifest)
    if rising:
        _show_stage(home, folder, rising, budget)
    if is_public:
        warn(f"`{folder.title}` was made public: anyone may join, and copy the model")
    is_private = is_public or FILES in rising
    if is_private and manifest.needs_files and folder.own_data().path:
        warn("\n".join(screen_of(folder)))
    if not (yes or (sys.stdin.isatty() and click.confirm("Take part?", default=not is_private, err=True))):
        warn("this computer pauses; to take part: `p2ptrain resume --yes`")
        return
    if rising:
        plan_text.set_budget(home, budget)
        agree(folder, shown)
    if is_public:
        consent.allow_public(folder)


def _show_stage(home: Home, folder: SwarmFolder, rising: list[str], budget: int) -> None:
    manifest = folder.manifest()
    config = settings_or_defaults(home)
    what = "is another experiment" if manifest.experiment else f"needs more {', '.join(rising)}"
    warn(f"`{folder.title}` has moved on to stage {folder.stage()}, which {what}:")
    lines = plan_text.member_lines(manifest, config)
    warn("\n".join([*lines, f"  traffic      {plan_text.traffic(manifest, config, budget)}"]))
    if manifest.experiment and not manifest.needs_files:
        warn("  to agree to all later experiments, run your `join` command again with --follow")
    if settings := read_anew(folder):
        warn(f"  now reads    your files with {', '.join(settings)}")
