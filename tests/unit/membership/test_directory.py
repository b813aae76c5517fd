"""The directory and anti-entropy: records merge in any order, expire, and are synchronised."""

from collections.abc import Iterable
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2ptrain.membership import anti_entropy
from p2ptrain.membership.anti_entropy import AntiEntropy
from p2ptrain.membership.directory import CHANGE_AGAIN_S, CHANGES_MAX, STATED_AGE_MAX_S, TTL_S, Directory
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import BUCKETS_MAX, TAG_BYTES, Compare, Contact, Contacts, Tags, Want
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId
from tests.helpers import Author, only, peer

ANNA, BERT = 1, 2


def contact(number: int, boot: int = 1, port: int = 1, issuer: str = "") -> Verified[Contact]:
    """Sign a contact; equal arguments give equal bytes."""
    chain = msgspec.msgpack.encode([b"leaf", issuer.encode()]) if issuer else b"member"
    return Author(number, boot=boot).says(Contact(chain, (f"192.0.2.1:{port}",)))


def spread_id(number: int) -> PeerId:
    """Return peer ids that fall into different buckets."""
    return PeerId(bytes([number % 256]) + number.to_bytes(31, "big"))


def scattered(number: int) -> Verified[Contact]:
    return msgspec.structs.replace(contact(number), sender=spread_id(number))


def filled(contacts: Iterable[Verified[Contact]], now: float = 0.0) -> Directory:
    directory = Directory()
    for each in contacts:
        directory.learn(each, now)
    return directory


def content(directory: Directory) -> dict[PeerId, bytes]:
    return {record.contact.sender: record.contact.raw for record in directory}


statements = st.lists(
    st.builds(contact, st.integers(1, 4), st.integers(1, 3), st.integers(1, 3)), max_size=12
)


@given(statements, st.randoms(use_true_random=False))
def test_the_order_and_repeats_do_not_matter(contacts: list[Verified[Contact]], rng: Random) -> None:
    shuffled = contacts * 2
    rng.shuffle(shuffled)
    one, other = filled(contacts), filled(shuffled)
    assert content(one) == content(other)
    assert one.hashes(4) == other.hashes(4)
    assert one.places == other.places


@given(statements)
def test_copies_do_not_affect_each_other(contacts: list[Verified[Contact]]) -> None:
    start = filled(contacts)
    before = content(start), start.hashes(BUCKETS_MAX)
    changed = Directory(start)
    changed.learn(contact(ANNA, boot=99), 1.0)
    changed.expire(1.0 + 2 * TTL_S, ())
    assert (content(start), start.hashes(BUCKETS_MAX)) == before


@given(statements, st.lists(st.floats(0, 2 * TTL_S), max_size=12))
def test_an_expired_record_cannot_be_relearned(contacts: list[Verified[Contact]], waits: list[float]) -> None:
    directory, now, expired = Directory(), 0.0, {}
    for each, wait_s in zip(contacts, waits, strict=False):
        now += wait_s
        expired.update(dict.fromkeys(r.contact.raw for r in directory if now - r.seen > TTL_S))
        directory.expire(now, ())
        directory.learn(each, now, age=wait_s)
        assert not expired.keys() & content(directory).values()


def test_records_expire_unless_renewed() -> None:
    directory = filled([contact(ANNA), contact(BERT)])
    directory.learn(contact(ANNA, boot=2), TTL_S / 2)
    assert directory.expire(TTL_S, ()) == []
    assert directory.expire(TTL_S + 1, ()) == [peer(BERT)]
    assert list(content(directory)) == [peer(ANNA)]
    assert len(directory) == 1
    assert [each.sender for each in directory.former] == [peer(BERT)]


def test_a_connected_member_does_not_expire() -> None:
    directory = filled([contact(ANNA)])
    assert directory.expire(2 * TTL_S, (peer(ANNA),)) == []
    assert directory.expire(3 * TTL_S, ()) == []
    assert directory.expire(3 * TTL_S + 1, ()) == [peer(ANNA)]


def test_only_a_connection_or_a_newer_contact_revives_a_record() -> None:
    directory = filled([contact(ANNA)])
    directory.expire(TTL_S + 1, ())
    assert directory.learn(contact(ANNA), TTL_S + 2) is None
    directory.revive(peer(ANNA), TTL_S + 3)
    assert len(directory) == 1
    directory.expire(3 * TTL_S, ())
    assert directory.learn(contact(ANNA, boot=2), 3 * TTL_S) is not None


def test_a_stated_age_cannot_expire_a_record_before_its_renewal() -> None:
    directory = Directory()
    directory.learn(contact(ANNA), 100.0, age=30.0)
    directory.learn(contact(BERT), 100.0, age=1e300)
    assert directory.get(peer(ANNA)).seen == 70.0  # type: ignore[union-attr]
    assert directory.get(peer(BERT)).seen == 100.0 - STATED_AGE_MAX_S  # type: ignore[union-attr]


def test_broadcasts_of_changes_are_rate_limited() -> None:
    def urgent(gap_s: float, age: float = 0.0) -> int:
        directory = Directory()
        records = [directory.learn(contact(ANNA, boot=n), n * gap_s, age) for n in range(1, 101)]
        return sum(record is not None and record.urgent for record in records)

    assert urgent(CHANGE_AGAIN_S) == 100
    assert urgent(0.1) == CHANGES_MAX
    assert urgent(0.1, age=STATED_AGE_MAX_S) == CHANGES_MAX, "a stated age earns no credit"
    assert 50 <= urgent(CHANGE_AGAIN_S / 2) <= 55


def test_a_full_directory_refuses_its_largest_issuer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PEERS_MAX", 6)
    directory = filled(contact(number, issuer="big") for number in range(10, 20))
    assert len(directory) == 6
    taken = [directory.learn(contact(n, issuer="small"), 1.0, kept=[peer(10)]) for n in range(20, 30)]
    assert sum(record is not None for record in taken) == 3
    assert len(directory) == 6
    assert peer(10) in content(directory)
    assert directory.learn(contact(99, issuer="big"), 1.0, own=True) is not None


# -- anti-entropy ------------------------------------------------------------------------------------


class Pair:
    """Two nodes that run anti-entropy, with a log of their messages."""

    def __init__(self, one: Directory, other: Directory, seed: int = 0) -> None:
        self.directories = (one, other)
        self.repairs = (AntiEntropy(one, Random(seed)), AntiEntropy(other, Random(seed + 1)))
        self.said: list[Any] = []

    def compare(self, now: float) -> None:
        waiting = [(0, effect.message) for effect in only(Send, self.repairs[0].ask(peer(1), now))]
        while waiting:
            who, message = waiting.pop(0)
            self.said.append(message)
            waiting += [(1 - who, effect.message) for effect in only(Send, self.hear(1 - who, message, now))]

    def hear(self, who: int, message: Any, now: float) -> list[Any]:
        one, there = self.repairs[who], peer(1 - who)
        effects: list[Any] = []
        match message:
            case Compare():
                effects = one.on_compare(there, message, now)
            case Tags():
                effects = one.on_tags(there, message, now)
            case Want():
                effects = one.on_want(there, message, now)
            case Contacts():
                known = {r.contact.raw: r.contact for r in self.directories[1 - who]}
                for raw in message.carried:
                    self.directories[who].learn(known[raw], now)
        return effects


@pytest.mark.parametrize(("one", "other"), [(3, 5), (0, 40), (40, 0), (200, 300), (1000, 1000)])
def test_comparing_makes_two_directories_equal(one: int, other: int) -> None:
    rng = Random(one)
    people = [scattered(number) for number in range(1200)]
    pair = Pair(filled(rng.sample(people, one)), filled(rng.sample(people, other)))
    for turn in range(12):
        pair.compare(now=60.0 * turn)
    assert content(pair.directories[0]) == content(pair.directories[1])


def test_between_equal_directories_one_small_message_is_enough() -> None:
    for count, size in ((3, 1), (100, 32), (3000, BUCKETS_MAX)):
        people = [scattered(number) for number in range(count)]
        pair = Pair(filled(people), filled(reversed(people)))
        pair.compare(0.0)
        assert [type(message) for message in pair.said] == [Compare]
        assert len(pair.said[0].hashes) == size * TAG_BYTES


def test_one_difference_among_many_costs_one_bucket() -> None:
    people = [scattered(number) for number in range(3000)]
    pair = Pair(filled(people), filled(people[1:]))
    pair.compare(0.0)
    _, tags, contacts = pair.said
    assert len(tags.numbers) == 1
    assert contacts.carried == (people[0].raw,)


def test_replies_are_rate_limited() -> None:
    people = [scattered(number) for number in range(4000)]
    asked = AntiEntropy(filled(people), Random(0))
    request = Compare(bytes(TAG_BYTES))
    replies = [asked.on_compare(peer(1), request, now / 100) for now in range(100)]
    assert sum(map(bool, replies)) == anti_entropy.REQUESTS_BURST
    wanted = Want(b"".join(record.tag for record in filled(people[: limits.WANTED_MAX])))

    def given_to(number: int) -> int:
        sent = only(Send, asked.on_want(peer(number), wanted, 1.0))
        return sum(len(send.message.carried) for send in sent)

    assert [given_to(1) for _ in range(10)] == [limits.WANTED_MAX, *[0] * 9]
    assert given_to(2) == 0, "it was sent no tags"
    for number in range(2, 10):
        asked.on_compare(peer(number), request, 1.0)
    assert sum(map(given_to, range(2, 10))) == anti_entropy.ALL_RECORDS_BURST - limits.WANTED_MAX


@pytest.mark.parametrize("hashes", [bytes(12), bytes(24), bytes(TAG_BYTES * 255)])
def test_an_invalid_hash_length_is_an_offence(hashes: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        AntiEntropy(Directory(), Random(0)).on_compare(peer(1), Compare(hashes), 0.0)


@pytest.mark.parametrize(
    "reply",
    [
        Tags(3, b"\x00", (b"",)),
        Tags(4, b"\x04", (b"",)),
        Tags(4, b"\x00\x01", (b"",)),
        Tags(4, b"\x00\x00", (b"", b"")),
        Tags(4, b"\x00", (bytes(9),)),
    ],
)
def test_invalid_buckets_are_an_offence(reply: Tags) -> None:
    asker = AntiEntropy(Directory(), Random(0))
    asker.ask(peer(1), 0.0)
    with pytest.raises(RemoteProtocolError):
        asker.on_tags(peer(1), reply, 0.0)


def test_unsolicited_tags_are_ignored() -> None:
    reply = Tags(1, b"\x00", (bytes(TAG_BYTES),))
    asker = AntiEntropy(filled([contact(ANNA)]), Random(0))
    assert asker.on_tags(peer(1), reply, 0.0) == []
    asker.ask(peer(1), 0.0)
    assert len(asker.on_tags(peer(1), reply, 1.0)) == 2
    assert asker.on_tags(peer(1), reply, 1.0) == []


def test_a_truncated_tag_is_an_offence() -> None:
    with pytest.raises(RemoteProtocolError):
        AntiEntropy(Directory(), Random(0)).on_want(peer(1), Want(bytes(7)), 0.0)
