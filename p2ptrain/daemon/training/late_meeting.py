"""On the founder's computer, lengthens a run for members that come late, or bring larger files."""

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from p2ptrain.coordination import chat_steps
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import PeerId, peer_text
from p2ptrain.system import durable

FILE = "met-late"
"""The members for whom that was done. It is done once for each, in case their exchanges keep failing."""

LARGER = 1.25
"""A file that would add fewer steps than this is not worth a restart of all members."""


def lengthen(folder: SwarmFolder, peers: list[PeerId]) -> bool:
    """Add the first goal's steps once more, for members that have ended apart. Return whether it did."""

    def steps(manifest: Manifest) -> int:
        first = read_manifest(folder.stage_manifest()).steps
        return manifest.steps + min(first or manifest.steps, manifest.steps)

    names = set(map(peer_text, peers))
    return _once_for(folder, names, steps, "members that finished apart have met")


def fit_to_largest(folder: SwarmFolder, manifest: Manifest, examples: dict[PeerId, int]) -> bool:
    """Give a run whose plan chose its steps those that the member with most examples needs, as `lengthen`."""
    plan = manifest.plan
    if (
        plan is None
        or not (plan.examples and manifest.steps and examples)
        or manifest.summaries is Summaries.COMBINED
    ):
        return False
    peer = max(examples, key=examples.__getitem__)
    passes = chat_steps.PASSES * examples[peer] * manifest.example_tokens // max(1, manifest.step_tokens)
    wanted = min(passes, round(chat_steps.SECONDS_MAX / plan.step_s))
    if examples[peer] < LARGER * plan.examples or wanted < LARGER * manifest.steps:
        return False
    return _once_for(folder, {f"size:{peer_text(peer)}"}, lambda _: wanted, "a member has more examples")


def _once_for(folder: SwarmFolder, names: set[str], steps_of: Callable[[Manifest], int], why: str) -> bool:
    file = folder.path / FILE
    with suppress(OSError, ConfigError):  # `status` says how to do it by hand
        met = set(file.read_text("ascii", "replace").split()) if file.exists() else set()
        new = {f"{folder.stage()}:{name}" for name in names} - met
        if not new or folder.root() is None:
            return False
        manifest = folder.manifest()
        steps = steps_of(manifest)
        durable.write(file, " ".join(sorted(met | new)).encode())
        folder.decide(lambda state: replace(state, aim=(steps, manifest.target_loss)))
        logger.info("%s: training goes on to %s steps", why, f"{steps:,}")
        return True
    return False
