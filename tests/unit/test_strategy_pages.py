"""Every strategy documents what `p2ptrain strategy show` prints."""

import re
from enum import StrEnum
from typing import Any

import pytest

from p2ptrain.node.strategies import load, names
from p2ptrain.operations.tasks.descriptions import describe, fields_of, module_of
from tests.helpers import RELEASED_STRATEGIES

WITH_PHASES = [
    one for one in names() if one in RELEASED_STRATEGIES or hasattr(module_of(load(one)), "PHASES")
]


@pytest.mark.parametrize("name", names())
def test_every_setting_and_every_message_is_explained(name: str) -> None:
    rules = load(name)
    unexplained = [one.name for one in fields_of(rules.config) if not one.meaning]
    assert unexplained == []
    assert all(describe(message).text for message in rules.messages)


@pytest.mark.parametrize("name", RELEASED_STRATEGIES)
def test_the_source_is_named(name: str) -> None:
    document = module_of(load(name)).__doc__ or ""
    assert re.search(r"[a-z] (19|20)\d\d\b|\b\d{4}\.\d{5}\b", document), "no paper that people can look up"


@pytest.mark.parametrize("name", WITH_PHASES)
def test_every_phase_is_reachable_and_only_the_last_is_final(name: str) -> None:
    module = module_of(load(name))
    phases: type[StrEnum] = module.Phase
    moves: dict[tuple[Any, str], Any] = module.PHASES
    first, *_, last = phases
    assert {*moves.values(), first} == set(phases)
    assert {before for before, _ in moves} == set(phases) - {last}
