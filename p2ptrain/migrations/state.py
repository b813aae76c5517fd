"""Fills in what a founder before 0.5.0 has left out of the swarm's signed state."""

from contextlib import suppress
from pathlib import Path

from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.admission.swarm_state import SwarmState
from p2ptrain.protocol.manifest import Manifest


def openings(state: SwarmState) -> int:
    """Return how often a swarm has been opened to anyone. That founder did not count it."""
    return max(state.openings, int(bool(state.profile and state.profile.invite)))


def earlier_stages(folder: Path, first: bytes, state: SwarmState) -> list[Manifest]:
    """Return the past stages that are known here. That founder did not sign whether one was private."""
    known = [first]
    for stage in range(2, state.stage):
        with suppress(OSError):
            known.append((folder / "stages" / str(stage) / "manifest").read_bytes())
    return list(map(read_manifest, known))
