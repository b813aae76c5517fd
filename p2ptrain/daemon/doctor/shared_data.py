"""Checks the data of a swarm that brings its own."""

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import broken, ok, skipped, warning
from p2ptrain.data.storage import hub
from p2ptrain.data.storage.cache import ShardCache
from p2ptrain.data.storage.index import HubRange, ShardIndex, load_index
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.config import Config
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.protocol.errors import ConfigError, ManifestError
from p2ptrain.protocol.manifest import Manifest


def shared_data(manifest: Manifest, folder: SwarmFolder, config: Config) -> Finding:
    """Say where the data comes from and how much of it is here. For a hub data set, read one byte."""
    cache = ShardCache(folder.files)
    try:
        index = load_index(str(manifest.task_config.get("shards")), cache.store)
    except ManifestError as error:
        return broken("data", error)
    except ConfigError:
        return skipped("data", "the swarm brings its own, which is fetched when training starts")
    findings = [_of_source(one, cache, config) for one in index.sources]
    troubles = (one for one in findings if one.state != "ok")
    return next(troubles, ok("data", ". ".join(one.seen for one in findings)))


def _of_source(index: ShardIndex, cache: ShardCache, config: Config) -> Finding:
    size = f"{sum(counts := index.counts()):,} examples in {len(counts):,} shards"
    if index.hub is None:
        held = [one.size_bytes for one in index.shards if cache.blob_of(one.reference)]
        return ok("data", f"{size}, from members; {len(held):,} are here ({human_bytes(sum(held))})")
    try:
        hub.read_range(index.hub, HubRange(0, 0, 1))
    except hub.HubError as error:
        return warning("data", f"{error.message}; members send the data instead", error.hint)
    return ok(
        "data", f"{size}, from {index.hub.repository} on Hugging Face; keeps up to {config.limits.data}"
    )
