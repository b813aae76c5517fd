"""Penalties grow with each offence, and expire."""

import pytest

from p2ptrain.membership.reputation import CLOSES, DISTRUST_S, DISTRUSTS, DOUBLINGS_MAX, REFUSE_S, Reputation
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Hangup, Note
from p2ptrain.protocol.errors import Offence
from tests.helpers import notes, only, peer

pytestmark = pytest.mark.byzantine

LIAR = peer(1)


def test_every_offence_has_a_defined_consequence() -> None:
    assert set(CLOSES) == set(Offence)


@pytest.mark.parametrize("offence", [offence for offence in Offence if CLOSES[offence]])
def test_a_broken_protocol_ends_the_connection_for_a_while(offence: Offence) -> None:
    reputation = Reputation()
    effects = reputation.charge(LIAR, offence, "details", now=100.0)
    assert notes(effects) == ["peer_charged"]
    assert only(Hangup, effects) == [Hangup(LIAR, str(offence))]
    assert not reputation.admits(LIAR, now=100.0 + REFUSE_S - 1)
    assert reputation.admits(LIAR, now=100.0 + REFUSE_S)


@pytest.mark.parametrize("offence", [offence for offence in Offence if not CLOSES[offence]])
def test_an_offence_that_may_be_an_accident_does_not_end_the_connection(offence: Offence) -> None:
    reputation = Reputation()
    assert only(Hangup, reputation.charge(LIAR, offence, "", now=100.0)) == []
    assert reputation.admits(LIAR, now=100.0)


def test_a_ban_lasts_until_it_is_lifted() -> None:
    reputation = Reputation()
    reputation.ban(LIAR)
    reputation.charge(LIAR, Offence.REPLAYED, "", now=100.0)
    assert not reputation.admits(LIAR, now=1e12)
    assert not reputation.believes(LIAR, now=1e12)
    reputation.pardon(LIAR)
    assert reputation.admits(LIAR, now=100.0)


@pytest.mark.parametrize("offence", DISTRUSTS)
def test_bad_weights_cause_temporary_distrust(offence: Offence) -> None:
    reputation = Reputation()
    reputation.charge(LIAR, offence, "", now=100.0)
    assert not reputation.believes(LIAR, now=100.0 + DISTRUST_S - 1)
    assert reputation.believes(LIAR, now=100.0 + DISTRUST_S)


def test_a_replayed_message_alone_costs_nothing() -> None:
    reputation = Reputation()
    for _ in range(100):
        reputation.charge(LIAR, Offence.REPLAYED, "", now=100.0)
    assert reputation.believes(LIAR, now=100.0)
    assert reputation.of(LIAR).strikes == 0


def test_each_offence_doubles_the_ban_up_to_a_bound() -> None:
    reputation, lengths, now = Reputation(), [], 0.0
    for _ in range(DOUBLINGS_MAX + 4):
        (note,) = only(Note, reputation.charge(LIAR, Offence.FORGED, "", now))
        lengths.append(note.fields["refused_s"] / REFUSE_S)
        now += note.fields["refused_s"]
        assert reputation.admits(LIAR, now), "every ban ends"
    assert lengths == [min(2.0**n, 2.0**DOUBLINGS_MAX) for n in range(DOUBLINGS_MAX + 4)]


def test_a_lesser_offence_does_not_shorten_a_ban() -> None:
    reputation = Reputation()
    for _ in range(3):
        reputation.charge(LIAR, Offence.FALSE_CLAIM, "", now=0.0)
    banned_until = reputation.of(LIAR).distrusted_until
    reputation.charge(LIAR, Offence.REPLAYED, "", now=1.0)
    assert reputation.of(LIAR).distrusted_until == banned_until


def test_others_are_not_blamed() -> None:
    reputation = Reputation()
    reputation.charge(LIAR, Offence.FORGED, "", now=0.0)
    assert reputation.admits(peer(2), now=0.0)
    assert reputation.believes(peer(2), now=0.0)


def test_records_are_bounded_and_the_latest_stay() -> None:
    reputation = Reputation()
    for number in range(limits.PEERS_MAX + 5):
        reputation.charge(peer(number), Offence.FORGED, "", now=0.0)
    assert sum(reputation.of(peer(n)).strikes for n in range(limits.PEERS_MAX + 5)) == limits.PEERS_MAX
    assert not reputation.admits(peer(limits.PEERS_MAX + 4), now=0.0)


def test_a_ban_is_never_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 3)
    reputation = Reputation()
    reputation.ban(peer(0))
    for number in range(1, 10):
        reputation.charge(peer(number), Offence.FORGED, "", now=0.0)
    assert not reputation.admits(peer(0), now=1e9)


def test_long_details_are_truncated() -> None:
    (note, _) = Reputation().charge(LIAR, Offence.MALFORMED, "x" * 10_000, now=0.0)
    assert len(note.fields["detail"]) == 200  # type: ignore[attr-defined]
