"""Membership: members, reachability, introductions and dialling."""

from random import Random

import msgspec
import pytest

from p2ptrain.membership import anti_entropy, broadcast, neighbours
from p2ptrain.membership.directory import TTL_S, Members
from p2ptrain.membership.membership import RENEW_TIMER, Membership
from p2ptrain.membership.neighbours import BACKOFF_FIRST_S, BACKOFF_MAX_S
from p2ptrain.membership.reputation import REFUSE_S, Reputation
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Dial, Effect, Remember, Send, SetTimer
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.messages import TAG_BYTES, Contact, Contacts, Push, Tags
from p2ptrain.protocol.signed_envelope import Opener
from p2ptrain.protocol.types import PeerId
from p2ptrain.sim.host import SWARM, SimVerifier
from tests.helpers import Author, codec, first_of, notes, only, peer

ME, ANNA, BERT = 5, 1, 9


def member(known: tuple[int, ...] = (), seed: int = 0) -> Membership:
    return Membership(peer(ME), Random(seed), Reputation(), Members(map(peer, known)))


def introduced(*numbers: int) -> Membership:
    """Add members with one address each."""
    them = member()
    them.start([Author(number).contact(f"192.0.2.{number}:1") for number in numbers], now=0.0)
    return them


def dialled(effects: list[Effect]) -> list[PeerId]:
    return [dial.peer for dial in only(Dial, effects)]


def introductions(effects: list[Effect], to: int) -> list[PeerId]:
    """Verify the messages sent to a peer, as that peer would."""
    opener = Opener(SimVerifier(), SWARM, codec(()))
    return [
        opener.open_statement(raw).sender
        for send in only(Send, effects)
        if send.to == peer(to) and isinstance(send.message, Contacts | Push)
        for raw in send.message.carried
    ]


# -- members -----------------------------------------------------------------------------------------


def test_members_are_sorted_and_unique() -> None:
    assert Members([peer(3), peer(1), peer(3)]).plus(peer(2)).order == (peer(1), peer(2), peer(3))
    assert Members([peer(1)]).plus(peer(1)).order == (peer(1),)


def test_a_node_is_a_member_but_not_its_own_partner() -> None:
    them = member(known=(ANNA, BERT))
    assert them.members == (peer(ANNA), peer(ME), peer(BERT))
    assert them.partners(now=0.0) == [peer(ANNA), peer(BERT)]


def test_a_peer_becomes_a_member_by_connecting_or_sending() -> None:
    them = member()
    them.on_activity(peer(ANNA))
    them.on_up(peer(BERT), now=0.0)
    assert them.partners(now=0.0) == [peer(ANNA), peer(BERT)]


def test_a_stranger_is_neither_trusted_nor_reachable() -> None:
    them = member(known=(BERT,))
    assert [them.trusts(peer(number), now=0.0) for number in (ANNA, BERT)] == [False, True]
    assert not them.reachable(peer(ANNA), now=0.0)


def test_an_unreachable_peer_is_not_a_partner_until_it_sends() -> None:
    them = member(known=(ANNA,))
    them.on_down(peer(ANNA), "no answer", now=0.0)
    assert them.partners(now=0.0) == []
    assert them.trouble(peer(ANNA)) == "no answer"
    them.on_activity(peer(ANNA))
    assert them.partners(now=0.0) == [peer(ANNA)]
    assert them.trouble(peer(ANNA)) == ""


def test_a_long_reason_is_truncated() -> None:
    them = member(known=(ANNA,))
    effects = them.on_down(peer(ANNA), "x" * 10_000, now=0.0)
    assert len(them.trouble(peer(ANNA))) == 200
    assert len(effects[0].fields["reason"]) == 200  # type: ignore[attr-defined]


def test_a_lost_peer_is_logged_once() -> None:
    them = member(known=(ANNA,))
    assert notes(them.on_down(peer(ANNA), "gone", now=0.0)) == ["peer_down"]
    assert notes(them.on_down(peer(ANNA), "still gone", now=9.0)) == []
    assert notes(them.on_up(peer(ANNA), now=20.0)) == ["peer_up"]
    assert notes(them.on_down(peer(ANNA), "gone again", now=30.0)) == ["peer_down"]


def test_an_expired_peer_is_not_logged_again() -> None:
    them = introduced(ANNA)
    assert notes(them.on_down(peer(ANNA), "gone", now=0.0)) == ["peer_down"]
    effects = them.on_timer(anti_entropy.TIMER, now=TTL_S + 1)
    assert notes(effects) == ["members_expired"]
    assert dialled(effects) == [peer(ANNA)], "it may come back"
    assert notes(them.on_down(peer(ANNA), "no answer", now=TTL_S + 2)) == []
    back = Author(ANNA, boot=2).contact("192.0.2.1:1")
    them.on_message(peer(BERT), Author(BERT).sends(Contacts((back.raw,))).message, now=TTL_S + 9)
    assert them.reachable(peer(ANNA), now=TTL_S + 9)


# -- trainers ----------------------------------------------------------------------------------------


def test_a_bootstrap_gets_news_but_is_not_a_partner() -> None:
    them = member(known=(ANNA, BERT))
    them.start([Author(ANNA).contact(trains=False)], now=0.0)
    assert (them.trains(peer(ANNA)), them.trains(peer(BERT))) == (False, True)
    assert them.trainers == (peer(ME), peer(BERT))
    assert them.partners(now=0.0) == [peer(BERT)]
    assert them.others(now=0.0) == [peer(ANNA), peer(BERT)]
    assert them.members == (peer(ANNA), peer(ME), peer(BERT))


def test_a_newcomer_counts_as_a_trainer() -> None:
    them = member()
    them.start([Author(ANNA).contact(trains=False)], now=0.0)
    assert them.trainers == (peer(ME),)
    them.on_activity(peer(BERT))
    assert them.trainers == (peer(ME), peer(BERT))


def test_a_member_can_switch_between_training_and_serving() -> None:
    author, them = Author(ANNA), member()
    for trains in (False, True, False):
        them.start([author.contact(trains=trains)], now=0.0)
        assert them.partners(now=0.0) == ([peer(ANNA)] if trains else [])


def test_a_bootstrap_does_not_count_itself_as_a_trainer() -> None:
    them = member(known=(ANNA,))
    them.on_own_contact(Author(ME).contact(trains=False), now=0.0)
    assert them.trainers == (peer(ANNA),)


# -- introductions ---------------------------------------------------------------------------------


def test_a_contact_is_remembered_once() -> None:
    them, anna = member(), Author(ANNA).contact("192.0.2.1:1")
    news = Author(BERT).sends(Contacts((anna.raw,))).message
    first = them.on_message(peer(BERT), news, now=0.0)
    assert only(Remember, first) == [Remember(peer(ANNA), anna.raw)]
    assert them.on_message(peer(BERT), news, now=1.0) == []


def test_only_a_newer_contact_replaces_one() -> None:
    author = Author(ANNA)
    old, new = author.contact("192.0.2.1:1"), author.contact("192.0.2.1:2")
    them = member()
    for contact in (new, old):
        them.on_message(peer(BERT), Author(BERT).sends(Contacts((contact.raw,))).message, now=0.0)
    assert them.contact(peer(ANNA)) == new.message


def test_forwarded_copies_of_the_local_contact_are_ignored() -> None:
    them, myself = member(), Author(ME).contact("192.0.2.66:1")
    assert them.on_message(peer(BERT), Author(BERT).sends(Contacts((myself.raw,))).message, now=0.0) == []
    assert them.contact(peer(ME)) is None


def test_use_of_the_same_identity_elsewhere_is_detected() -> None:
    them, told = member(), Author(BERT)
    them.on_own_contact(Author(ME, boot=7).contact("192.0.2.5:1"), now=0.0)
    for boot, seen in ((6, []), (7, []), (8, ["identity_used_elsewhere"])):
        other = Author(ME, boot=boot).contact("192.0.2.66:1")
        effects = them.on_message(peer(BERT), told.sends(Contacts((other.raw,))).message, now=0.0)
        assert notes(effects) == seen


def test_a_new_connection_gets_all_other_contacts() -> None:
    them = introduced(ANNA, BERT)
    them.on_own_contact(Author(ME).contact("192.0.2.5:1"), now=0.0)
    assert sorted(introductions(them.on_up(peer(ANNA), now=0.0), to=ANNA)) == [peer(ME), peer(BERT)]


def test_a_new_address_is_broadcast() -> None:
    them = introduced(ANNA, BERT)
    them.on_up(peer(ANNA), now=0.0)
    effects = them.on_own_contact(Author(ME).contact("192.0.2.5:1"), now=0.0)
    assert introductions(effects, to=ANNA) == [peer(ME)]
    assert introductions(effects, to=BERT) == []


def test_a_self_introduction_is_broadcast() -> None:
    """Otherwise two peers that join simultaneously would never meet."""
    them, anna = member(), Author(ANNA)
    for number in (ANNA, BERT):
        them.on_up(peer(number), now=0.0)
    effects = them.on_message(peer(ANNA), anna.sends(Contacts((anna.contact().raw,))).message, now=0.0)
    effects += them.on_timer(broadcast.TIMER, now=broadcast.FLOOD_WITHIN_S)
    assert introductions(effects, to=BERT) == [peer(ANNA)]
    assert introductions(effects, to=ANNA) == []


def test_third_party_introductions_are_not_broadcast() -> None:
    """Otherwise every member would send every contact to every other."""
    them = member()
    for number in (ANNA, BERT):
        them.on_up(peer(number), now=0.0)
    news = Author(ANNA).sends(Contacts((Author(77).contact().raw,)))
    assert introductions(them.on_message(peer(ANNA), news.message, now=0.0), to=BERT) == []


def test_large_contacts_still_fit_in_frames() -> None:
    wordy = ("\U0001f999" * limits.ADDRESS_CHARS_MAX,) * limits.ADDRESSES_MAX
    them = member()
    them.start([Author(n).says(Contact(bytes(1200), wordy, "🦙" * 40)) for n in range(100, 130)], now=0.0)
    sent = only(Send, them.on_up(peer(ANNA), now=0.0))
    assert sum(len(send.message.carried) for send in sent) == 30
    for send in sent:
        assert len(Author(ME).says(send.message).raw) <= limits.FRAME_BYTES_MAX


def test_small_contacts_fill_each_message() -> None:
    them = introduced(*range(100, 130))
    sent = only(Send, them.on_up(peer(ANNA), now=0.0))
    assert [len(send.message.carried) for send in sent] == [24, 6]


def test_contacts_are_bounded_but_known_members_may_still_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 3)
    them = introduced(11, 12, 13, 14)
    assert them.contact(peer(14)) is None
    moved = Author(11, boot=2).contact("198.51.100.1:1")
    them.on_message(peer(BERT), Author(BERT).sends(Contacts((moved.raw,))).message, now=0.0)
    assert them.contact(peer(11)) == moved.message


def test_peers_cannot_postpone_anti_entropy() -> None:
    """Resetting the timer would keep it from firing."""
    them, anna, own = introduced(ANNA), Author(ANNA), Author(ME)
    them.on_own_contact(own.contact("192.0.2.5:1"), now=0.0)
    moved = only(SetTimer, them.on_own_contact(own.contact("192.0.2.5:2"), now=0.0))
    assert [timer.key for timer in moved] == [RENEW_TIMER]
    them.on_up(peer(ANNA), now=0.0)
    tags = b"".join(number.to_bytes(TAG_BYTES, "big") for number in range(limits.WANTED_MAX + 1))
    answer = Tags(1, b"\0", (tags,))
    assert only(SetTimer, them.on_message(peer(ANNA), anna.sends(answer).message, now=1.0))
    assert them.on_message(peer(ANNA), anna.sends(answer).message, now=2.0) == []


def test_a_node_never_evicts_its_own_contact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 4)
    them = introduced()
    them.on_own_contact(Author(ME).contact("192.0.2.5:1"), now=0.0)
    them.start([Author(number).contact() for number in (11, 12, 13)], now=1.0)
    others = msgspec.msgpack.encode([b"leaf", b"of another issuer"])
    them.start([Author(21).says(Contact(others))], now=2.0)
    assert them.contact(peer(21)) is not None
    assert them.contact(peer(ME)) is not None


# -- dialling --------------------------------------------------------------------------------------


def test_all_missing_members_are_dialled_at_once() -> None:
    contacts = [Author(number).contact(f"192.0.2.{number}:1") for number in (ANNA, BERT)]
    assert dialled(member().start(contacts, now=0.0)) == [peer(ANNA), peer(BERT)]


def test_the_addresses_are_those_of_the_contact() -> None:
    them = member()
    effects = them.start([Author(BERT).contact("192.0.2.9:1", "[2001:db8::9]:1")], now=0.0)
    assert only(Dial, effects) == [Dial(peer(BERT), ("192.0.2.9:1", "[2001:db8::9]:1"))]


def test_connected_and_addressless_members_are_not_dialled() -> None:
    them = member()
    assert dialled(them.start([Author(BERT).contact()], now=0.0)) == []
    them = introduced(BERT)
    them.on_up(peer(BERT), now=1.0)
    assert them.on_timer(neighbours.TIMER, now=100.0) == []


def test_an_offline_member_is_redialled_without_frequent_wake_ups() -> None:
    them, now, looks, dials = member(), 0.0, 0, 0
    effects = them.start([Author(BERT).contact("192.0.2.9:1")], now)
    while now < 3600.0:
        if dialled(effects):
            dials += 1
            effects = them.on_down(peer(BERT), "no answer", now)
        now += next(timer.after_s for timer in only(SetTimer, effects) if timer.key == neighbours.TIMER)
        effects = them.on_timer(neighbours.TIMER, now)
        looks += 1
    assert dials > 40
    assert looks < 10 * dials


def test_a_dial_under_way_is_not_repeated() -> None:
    them = introduced(BERT)
    assert dialled(them.on_timer(neighbours.TIMER, now=1.0)) == []


@pytest.mark.parametrize("seed", first_of(range(5), 1))
def test_the_wait_between_two_dials_grows_and_is_bounded(seed: int) -> None:
    them, now, waits = member(seed=seed), 0.0, []
    them.start([Author(BERT).contact("192.0.2.9:1")], now)
    for _ in range(15):
        failed = now
        them.on_down(peer(BERT), "no answer", now)
        while peer(BERT) not in dialled(them.on_timer(neighbours.TIMER, now)):
            now += 0.1
        waits.append(now - failed)
    for failures, wait_s in enumerate(waits, start=1):
        middle = min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2.0**failures)
        assert 0.5 * middle - 0.2 <= wait_s <= 1.5 * middle + 0.2, (seed, failures)


def test_a_lost_connection_is_dialled_again_soon() -> None:
    them = introduced(BERT)
    for _ in range(10):
        them.on_down(peer(BERT), "no answer", now=0.0)
    them.on_up(peer(BERT), now=100.0)
    them.on_down(peer(BERT), "cable", now=200.0)
    assert dialled(them.on_timer(neighbours.TIMER, now=200.0 + 2 * BACKOFF_FIRST_S)) == [peer(BERT)]


def test_a_new_address_is_dialled_at_once() -> None:
    them, author = member(), Author(BERT)
    them.start([author.contact("192.0.2.9:1")], now=0.0)
    for _ in range(10):
        them.on_down(peer(BERT), "no answer", now=0.0)
    moved = author.contact("198.51.100.9:1")
    effects = them.on_message(peer(ANNA), Author(ANNA).sends(Contacts((moved.raw,))).message, now=1.0)
    assert only(Dial, effects) == [Dial(peer(BERT), ("198.51.100.9:1",))]


def test_a_refused_peer_is_not_dialled_until_its_penalty_ends() -> None:
    reputation = Reputation()
    them = Membership(peer(ME), Random(0), reputation, Members([]))
    reputation.charge(peer(BERT), Offence.FORGED, "", now=0.0)
    assert dialled(them.start([Author(BERT).contact("192.0.2.9:1")], now=0.0)) == []
    assert dialled(them.on_timer(neighbours.TIMER, now=REFUSE_S)) == [peer(BERT)]


# -- bounds ----------------------------------------------------------------------------------------


def test_strangers_that_go_leave_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 20)
    them = member()
    for number in range(100, 200):
        them.on_down(peer(number), "never seen", now=0.0)
        them.on_activity(peer(number))
        them.on_down(peer(number), "gone", now=0.0)
    assert len(them.members) <= 20
    assert sum(bool(them.trouble(peer(number))) for number in range(100, 200)) <= 20
    assert len(them._links._attempts) <= 20
