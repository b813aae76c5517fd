"""`strategy check diloco` finds mistakes in `rule.py`, and accepts other sound rules."""

from itertools import islice

import numpy as np
import pytest

from p2ptrain.planning import rounds
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.sim.conformance import examine
from p2ptrain.sim.rule_checks import RULE_CHECKS
from p2ptrain.trainer.diloco import rule

decode = rule.decode


def as_half(data, count):
    if len(data) != 2 * count or not np.isfinite(values := np.frombuffer(data, np.float16)).all():
        raise WeightsError("damaged")
    return values.astype(np.float32)


def heavy_ball(velocity, mean, rate, momentum):
    velocity[:] = momentum * velocity + mean
    return rate * velocity


def noisy(function):
    rng = np.random.default_rng(0)
    return lambda *arguments: function(*arguments) * np.float32(rng.uniform(0.99, 1))


HALF = {"BITS": 16, "encode": lambda values: values.astype(np.float16).tobytes(), "decode": as_half}


@pytest.mark.parametrize(
    ("changes", "failed"),
    [
        ({}, []),
        (HALF | {"outer_step": heavy_ball}, []),
        ({"decode": lambda *piece: -decode(*piece)}, ["sends all"]),
        ({"decode": lambda data, n: decode(data, n) * np.float32(np.arange(n) % 2)}, ["sends all"]),
        ({"decode": lambda *piece: decode(*piece).astype(float)}, ["sends all"]),
        ({"decode": lambda data, count: decode(data, count + 8)}, ["sends all"]),
        (HALF | {"BITS": 2}, ["size"]),
        (HALF | {"decode": lambda data, _: np.frombuffer(data, np.float16).astype(np.float32)}, ["damaged"]),
        ({"outer_step": lambda velocity, mean, *rest: -heavy_ball(velocity, mean, *rest)}, ["converges"]),
        ({"outer_step": lambda velocity, mean, rate, _: heavy_ball(velocity, mean, rate, 1)}, ["converges"]),
        ({"outer_step": noisy(heavy_ball)}, ["same bits"]),
        ({"decode": noisy(decode)}, ["same bits"]),
    ],
)
def test_a_changed_rule_fails_the_check_that_names_its_mistake(monkeypatch, changes, failed):
    for name, value in changes.items():
        monkeypatch.setattr(rule, name, value)
    found = [name for name, fault in islice(examine("diloco"), len(RULE_CHECKS)) if fault]
    assert len(found) == len(failed)
    assert all(word in name for word, name in zip(failed, found, strict=True))


def test_the_plan_follows_the_codec(monkeypatch):
    usual = rounds.cycle_bytes(1e8)
    monkeypatch.setattr(rule, "BITS", 4 * rule.BITS)
    assert rounds.cycle_bytes(1e8) == 4 * usual
