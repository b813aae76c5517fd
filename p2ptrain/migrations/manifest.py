"""Reads a manifest of any release as today's `Manifest`."""

from typing import Any

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.version import PROTOCOL
from p2ptrain.trainer import file_tasks

FIRST_PROTOCOL = 1
"""Stands for all releases up to 0.6.0, which state no number."""

DROPPED_SETTINGS = {
    "allreduce": "patience_s ring_max tolerance wait_s worse",
    "gossip": "alike_from consensus mix_examples mode partners",
    "layerwise": "deadline_s patience_s replicas tolerance wait_s",
    "parameter_server": "staleness tolerance",
    "pipeline": "tolerance",
    "polytope": "newest silence tolerance worse_than",
    "restart": "claim_examples fresh_s margin tolerance",
}
"""Releases up to 0.7.0 had these settings. None of them gave the weights another meaning."""

UPDATE = "another version of p2ptrain made it; update"


def read_manifest(data: bytes) -> Manifest:
    """Raises ManifestError if the manifest is damaged, inconsistent or from a later version."""
    try:
        fields = msgspec.msgpack.decode(data, type=dict[str, Any])
        manifest = msgspec.convert(fields, Manifest) if "protocol" in fields else _of_first_protocol(fields)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ManifestError(f"the swarm's manifest cannot be read: {error}", UPDATE) from None
    if manifest.protocol > PROTOCOL:
        raise ManifestError("the swarm's manifest cannot be read", UPDATE)
    manifest.check()
    return manifest if "traits" in fields else _with_traits(_without_dropped(manifest))


def _without_dropped(manifest: Manifest) -> Manifest:
    dropped = DROPPED_SETTINGS.get(manifest.strategy, "").split()
    kept = {name: one for name, one in manifest.strategy_config.items() if name not in dropped}
    return replace(manifest, strategy_config=kept)


def _with_traits(manifest: Manifest) -> Manifest:
    """Releases up to 0.7.0 went by the task's name, even if an installed task had taken that."""
    known = file_tasks.built_in().get(manifest.task)
    return replace(manifest, traits=known.traits(manifest)) if known else file_tasks.with_traits(manifest)


def of_stage(first: bytes, later: bytes) -> bytes:
    """Return a later stage's manifest, if there is one. Raises ManifestError if it would run other code."""
    if later:
        before, after = read_manifest(first), read_manifest(later)
        is_same = (after.task, after.strategy) == (before.task, before.strategy)
        if not is_same or not (after.experiment or before.task in file_tasks.built_in()):
            raise ManifestError("the swarm's new stage has another task or strategy", "leave this swarm")
    return later or first


def _of_first_protocol(fields: dict[str, Any]) -> Manifest:
    """Those releases left out whatever the ones before them did not know."""
    kept = {name: one for name, one in fields.items() if name not in ("rounds", "needs")}
    manifest = msgspec.convert({"format": 1} | kept | {"protocol": FIRST_PROTOCOL}, Manifest)
    # `--objective own` was stored by leaving the field out, and each member's weights are then its own.
    if "objective" not in fields and manifest.learns_from_all:
        return replace(manifest, objective="own")
    return manifest
