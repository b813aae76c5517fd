"""Sentences for people name members by their nicknames, and claim nothing that did not happen."""

from importlib import import_module

import pytest

from p2ptrain.cli.common.options import STRATEGY_HELP
from p2ptrain.daemon.reporting.highlights import Tally, summarise
from p2ptrain.daemon.reporting.logs import sentence
from p2ptrain.display import formatting
from p2ptrain.display.names import with_names
from p2ptrain.membership.credit.table import CreditRow, CreditTotals, OwnCredit
from p2ptrain.node import strategies
from p2ptrain.operations.tasks.descriptions import summary_of
from p2ptrain.protocol.effects import Note
from p2ptrain.protocol.errors import ManifestError

NAMES = {"o7cinpl6": "mint-jay"}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("relay through o7cinpl6", "relay through mint-jay (o7cinpl6)"),
        ("o7cinpl6's turn, not abcdefgh's.", "mint-jay (o7cinpl6)'s turn, not abcdefgh's."),
        (
            "o7cinpl6: run `p2ptrain swarm revoke o7cinpl6`",
            "mint-jay (o7cinpl6): run `p2ptrain swarm revoke o7cinpl6`",
        ),
        ("/home/o7cinpl6/data", "/home/o7cinpl6/data"),
    ],
)
def test_ids_become_names_except_where_they_are_typed(text, named):
    assert with_names(text, NAMES.get) == named


def test_an_event_names_members_in_lists_and_reasons():
    notes = (
        Note("result", {"from": ("o7cinpl6",), "loss": 1.0}),
        Note("ring_failed", {"reason": "o7cinpl6 is gone"}),
    )
    assert all("mint-jay" in sentence(note, lambda one: NAMES.get(one, one)) for note in notes)


def credited(**figures):
    return formatting.credit(OwnCredit(row=CreditRow("", "", "", "cpu", CreditTotals(**figures))))


def test_a_members_own_count_is_no_credit():
    assert credited(examples=224_000) == ""
    assert "online" not in credited(examples=5, served_bytes=10**6)
    assert "5 m online" in credited(online_s=300)

    alone = Tally(3600, 224_000, credit=CreditTotals(examples=224_000))
    assert "peers" not in summarise(Tally(), alone, ())
    together = Tally(3600, 224_000, credit=CreditTotals(examples=224_000, training_s=1800))
    assert "credited you with 30 m" in summarise(Tally(), together, ())


@pytest.mark.parametrize("name", strategies.names())
def test_a_strategy_is_described_by_its_own_first_lines(name):
    module = import_module(f"p2ptrain.strategies.{name}")
    assert summary_of(strategies.load(name)).startswith(module.__doc__.splitlines()[0])


@pytest.mark.parametrize("wrong", ["restrat", "zzz"])
def test_help_and_errors_list_the_strategies(wrong):
    listed = ", ".join(strategies.names())
    assert f": {listed}, or " in STRATEGY_HELP
    with pytest.raises(ManifestError) as refused:
        strategies.check_known(wrong)
    assert listed in refused.value.hint
