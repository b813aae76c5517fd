"""Manifests are validated strictly, and a mistyped name gets a suggestion."""

from dataclasses import dataclass
from typing import Annotated, Any

import msgspec
import pytest
from msgspec import Meta, Struct

from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.node.strategies import load, names
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Manifest, Settings, read_settings

MANIFEST = Manifest(name="t", task="digits", strategy_config={"settle_s": 3.0}, seed=7, target_loss=0.5)


def test_a_manifest_survives_being_signed_and_sent() -> None:
    assert read_manifest(MANIFEST.encode()) == MANIFEST


def test_equal_manifests_have_equal_bytes() -> None:
    again = Manifest(name="t", task="digits", strategy_config={"settle_s": 3.0}, seed=7, target_loss=0.5)
    assert again.encode() == MANIFEST.encode()


BAD: dict[str, Any] = {
    "an unknown field": {"planet": "mars"},
    "no name": {"name": ""},
    "an overlong name": {"name": "n" * 41},
    "an overlong task": {"task": "t" * 101},
    "negative steps": {"steps": -1},
    "no parts": {"parts": 0},
    "an unknown codec": {"codec": "f8"},
    "a codec with a line break": {"codec": "f32\n"},
    "an infinite target": {"target_loss": float("inf")},
    "a NaN target": {"target_loss": float("nan")},
    "a setting that is a list": {"strategy_config": {"a": [1]}},
    "an unknown formation": {"formation": "solid", "parts": 2},
    "parts that keep everything": {"formation": "hybrid", "keep": 1.0, "parts": 2},
    "a balance above one": {"balance": 1.1, "parts": 2},
    "two ways to differ": {"balance": 0.5, "skew": 0.5, "parts": 2},
    "sizes and classes that differ": {"uneven": 0.5, "skew": 0.5, "parts": 2},
    "main classes of parts that are alike": {"classes": 3, "parts": 2},
    "one part that changes": {"formation": "dynamic"},
    "one part that differs": {"balance": 0.5},
    "one part of few classes": {"skew": 0.5},
    "static parts that keep some": {"keep": 0.3, "parts": 2},
}


@pytest.mark.parametrize("changes", BAD.values(), ids=BAD)
def test_an_invalid_manifest_is_refused(changes: dict[str, Any]) -> None:
    good = {"name": "t", "task": "digits"}
    with pytest.raises(ManifestError):
        read_manifest(msgspec.msgpack.encode({**good, **changes}))


@pytest.mark.parametrize("data", [b"", b"\xc1", MANIFEST.encode()[:-1], b"\xff" * 100, b"\x81\xa1\xff\x01"])
def test_damaged_bytes_are_refused_with_advice(data: bytes) -> None:
    with pytest.raises(ManifestError) as caught:
        read_manifest(data)
    assert "update" in caught.value.hint


class Wheels(Struct, forbid_unknown_fields=True):
    wheel_count: Annotated[int, Meta(ge=1)] = 4
    tyre_width: float = 0.2


@dataclass
class Plain:
    wheel_count: int = 4


def test_settings_are_differences_from_the_defaults() -> None:
    assert read_settings(Wheels, {}, "the car") == Wheels()
    assert read_settings(Wheels, {"tyre_width": 0.3}, "the car") == Wheels(4, 0.3)
    assert read_settings(Plain, {"wheel_count": 3}, "the car") == Plain(3)


def test_a_mistyped_setting_suggests_the_closest_name() -> None:
    with pytest.raises(ManifestError) as caught:
        read_settings(Wheels, {"weel_count": 3}, "the car")
    assert "`weel_count`" in caught.value.message
    assert "`wheel_count`" in caught.value.hint


def test_a_plain_class_is_refused_as_settings() -> None:
    with pytest.raises(ManifestError, match="dataclass"):
        read_settings(type("Config", (), {}), {}, "the car")


def test_an_unknown_setting_lists_all_names() -> None:
    with pytest.raises(ManifestError) as caught:
        read_settings(Wheels, {"colour": 3}, "the car")
    assert "wheel_count, tyre_width" in caught.value.hint


@pytest.mark.parametrize("settings", [{"wheel_count": 0}, {"wheel_count": "4"}, {"tyre_width": True}])
def test_a_setting_of_the_wrong_kind_is_refused(settings: Settings) -> None:
    with pytest.raises(ManifestError, match="the car"):
        read_settings(Wheels, settings, "the car")


@pytest.mark.parametrize("config", [ReportGossipConfig, *[load(name).config for name in names()]])
def test_every_default_is_a_valid_setting(config: Any) -> None:
    assert read_settings(config, msgspec.to_builtins(config()), "it") == config()


def test_an_unknown_strategy_lists_the_known_ones() -> None:
    with pytest.raises(ManifestError) as caught:
        load("gosip")
    assert "gossip" in caught.value.hint
