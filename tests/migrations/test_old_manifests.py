"""A manifest that states no protocol reads as today's `Manifest`."""

import msgspec
import pytest
from msgspec.structs import replace

from p2ptrain.migrations.manifest import DROPPED_SETTINGS, FIRST_PROTOCOL, read_manifest
from p2ptrain.node.strategies import node_setup
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.version import PROTOCOL
from tests.helpers import peer

OWN_FILES = {"name": "friends", "task": "table", "format": 2, "task_config": {"schema": "blob:none"}}


def read(**fields):
    return read_manifest(msgspec.msgpack.encode(fields))


@pytest.mark.parametrize("dropped", [{}, {"rounds": 2}, {"needs": "0.5.0"}, {"rounds": 2, "needs": "0.6.0"}])
def test_fields_that_served_older_members_are_dropped(dropped):
    stored = {"name": "old", "task": "digits", "strategy": "diloco", "format": 2, "seed": 7}
    assert read(**stored, **dropped) == Manifest(**stored, protocol=FIRST_PROTOCOL)


def test_a_manifest_without_a_format_has_the_first():
    assert read(name="old", task="digits").format == 1


def test_members_with_their_own_files_keep_the_objective_that_made_their_weights():
    assert not read(**OWN_FILES).learns_from_all
    assert read(**OWN_FILES, objective="all").learns_from_all


@pytest.mark.parametrize("stored", [OWN_FILES, {"name": "old", "task": "digits"}])
def test_a_migrated_manifest_means_the_same_when_the_founder_signs_it_again(stored):
    migrated = read(**stored)
    assert read_manifest(migrated.encode()) == migrated


def test_a_manifest_of_a_later_protocol_asks_for_an_update():
    today = Manifest(name="new", task="digits")
    assert read_manifest(today.encode()).protocol == PROTOCOL
    with pytest.raises(ManifestError) as refusal:
        read_manifest(replace(today, protocol=PROTOCOL + 1).encode())
    assert "update" in refusal.value.hint


@pytest.mark.parametrize(
    ("task", "settings", "summaries"),
    [
        ("pictures", {"head": "solved", "model": "a", "freeze": True}, "solved"),
        ("pictures", {"head": "solved", "model": "a"}, "tuned"),
        ("pictures", {"head": "trained", "model": "a"}, ""),
        ("text", {"model": "a", "lora": 8, "combine": True}, "combined"),
        ("text", {"model": "a", "lora": 8, "combine": True, "data": "shared"}, ""),
        ("table", {"cluster_min": 10}, "spare"),
        ("table", {"cluster_min": 10, "data": "same"}, ""),
        ("table", {}, ""),
    ],
)
def test_a_manifest_without_traits_gets_those_of_its_settings(task, settings, summaries):
    stored = {"name": "old", "task": task, "task_config": {"schema": "blob:none", **settings}, "protocol": 2}
    assert read(**stored).summaries == summaries
    assert read(**stored, traits={}).summaries == ""


@pytest.mark.parametrize("strategy", DROPPED_SETTINGS)
def test_a_swarm_with_settings_that_are_gone_trains_on(strategy):
    kept = {"settle_s": 3.0}
    config = dict.fromkeys(DROPPED_SETTINGS[strategy].split(), 1) | kept
    manifest = read(name="old", task="digits", strategy=strategy, strategy_config=config, protocol=2)
    assert node_setup(manifest, peer(1)).manifest.strategy_config == kept
