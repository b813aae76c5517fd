"""Sees to it that files which are added after the end of a run are trained on."""

from p2ptrain.coordination.result import goal_digest
from p2ptrain.home import result
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.operations.frontend import warn
from p2ptrain.operations.swarms import goal


def train_on(home: Home, folder: SwarmFolder) -> None:
    """Lengthen a run that has used up its goal, or say who can. Any other run goes on by itself."""
    manifest = folder.manifest()
    if not (manifest.steps or manifest.tokens) or not result.has_ended(folder):
        return
    stored = result.read(folder)
    if stored is not None and stored.goal not in ("", goal_digest(manifest).hex()):
        return  # it has been lengthened since
    first = read_manifest(folder.stage_manifest())
    name = "steps" if manifest.steps else "tokens"
    so_far: int = getattr(manifest, name)
    longer = so_far + min(getattr(first, name) or so_far, so_far)
    if folder.root() is None:
        warn(f"the run has ended; to train on them, the founder runs `p2ptrain swarm set {name}={longer}`")
        return
    goal.change(home, folder, {name: longer})
    warn(f"the run had ended, so it goes on from {so_far:,} to {longer:,} {name}")
