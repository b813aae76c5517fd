"""The rules of credit, among members that train 10 examples a second."""

from datetime import UTC, datetime
from random import Random
from xml.etree import ElementTree

import msgspec
import pytest
from msgspec.structs import replace

from lab.sim.credit import MONDAY, STRANGERS, codec_of
from p2ptrain.display.svg import badge
from p2ptrain.membership.credit.collector import ReceiptBook, SavedCredit
from p2ptrain.membership.credit.records import WEEK_S, StoreChanges, Tally, week_name, week_of
from p2ptrain.membership.credit.table import CreditRow, CreditTotals
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Evaluate, Note, Publish
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.types import OWN, peer_text
from p2ptrain.sim.host import peer_number
from tests.unit.membership.receipts import BLOB, ME, PEERS, A, B, C, D, E, F, Swarm, receipt, record, store_of

MIX = Combine("", "mix", ((0.5, OWN), (0.5, BLOB)))


@pytest.mark.parametrize(
    ("effects", "is_taken_in"),
    [
        ([MIX, Evaluate("", ("mix",))], False),
        ([MIX, Adopt("", "mix")], True),
        ([MIX, Publish("", "mix")], True),
        ([MIX, Combine("", "mix", ((1.0, OWN),)), Adopt("", "mix")], False),
        ([Combine("", OWN, ((1.0, OWN), (0.0, BLOB)))], False),
    ],
)
def test_weights_are_taken_in_only_when_they_are_used(effects: list[Effect], is_taken_in: bool) -> None:
    swarm = Swarm()
    swarm.fetch(A, ME, BLOB, *effects)
    assert swarm.members[A].notices == {ME: is_taken_in}


def test_an_echo_earns_nothing() -> None:
    swarm = Swarm()
    swarm.feed(A, inputs.Published("", BLOB, 64))
    swarm.fetch(A, ME, BLOB, Adopt("", BLOB))
    assert swarm.members[A].notices == {}


def test_a_pair_has_unconfirmed_figures() -> None:
    row = Swarm().work(100, A)
    assert (row.total, row.confirmed) == (CreditTotals(1000, 100, 64, 100), False)


def test_new_witnesses_continue_and_old_ones_count_nothing_twice() -> None:
    swarm = Swarm()
    swarm.work(100, A, B, C)
    row = swarm.work(50, D, E, F)
    assert (row.total.training_s, row.total.online_s, row.confirmed) == (150, 150, True)
    assert swarm.ask(A, B, C, A, B, C).total == row.total


def test_time_off_line_does_not_count() -> None:
    swarm = Swarm()
    swarm.work(100, A)
    swarm.feed(A, inputs.PeerDown(ME, ""))
    swarm.now += 500
    assert swarm.ask(A).total.online_s == 100


def test_a_finished_swarm_gives_no_more_training_time() -> None:
    swarm = Swarm()
    swarm.work(100, A)
    swarm.feed(A, inputs.TimerFired(""), Note("finished"))
    swarm.feed(A, inputs.TrainerReady(0, 0, 8, 64))
    assert swarm.work(100, A).total.training_s == 100


def test_work_that_no_peer_takes_in_gives_no_training_time() -> None:
    swarm = Swarm()
    swarm.ask(A, B, C)
    swarm.now += 100
    swarm.feed(ME, inputs.Trained(1, 10**9, 1.0, 100))
    assert swarm.ask(A, B, C).total == CreditTotals(examples=10**9, online_s=100)


@pytest.mark.parametrize(("blob_bytes", "granted_s"), [(64, 900), (50_000_000, 2000)])
def test_training_time_stops_after_the_last_exchange_and_grants_do_not_add_up(
    blob_bytes: int, granted_s: int
) -> None:
    swarm = Swarm(blob_bytes)
    for peer in (A, B, C):
        swarm.work(0, peer)
    swarm.now += 3000
    assert swarm.ask(A, B, C).total.training_s == granted_s
    assert swarm.work(100, A, B, C).total.training_s == granted_s + 100


def test_a_lying_witness_neither_stops_the_clock_nor_adds_more_than_was_seen_or_sent() -> None:
    swarm = Swarm()
    swarm.work(100, A, B, C)
    swarm.members[ME].book.add_receipt(D, receipt(D, ME, Tally(*[2**53] * 4)), MONDAY)
    total = swarm.work(2000, A, B, C).total
    assert (total.training_s, total.online_s, total.served_bytes) == (2100, 2100, 1000)


def test_rounds_between_full_ones_ask_only_the_deciding_witnesses() -> None:
    swarm, connected = Swarm(), [A, B, C, D, E]
    member = swarm.members[ME]
    swarm.work(100, *member.round(0, connected))
    member.on_notice(100, F, False)
    assert len(member.round(100, connected)) == 3
    assert set(member.round(300, connected)) == {*connected, F}


def test_a_pair_continues_after_a_reconnection() -> None:
    swarm = Swarm()
    swarm.work(100, A)
    swarm.feed(A, inputs.PeerDown(ME, ""))
    assert swarm.work(50, A).total.training_s == 150


def test_a_saved_book_with_other_fields_opens() -> None:
    saved = msgspec.convert({"serial": 7, "receipts": [b"another format"], "pace": {}}, SavedCredit)
    assert ReceiptBook(codec_of(ME), saved).record(b"", MONDAY, "").record.serial == 8


def test_old_weeks_are_dropped_but_stay_in_the_total() -> None:
    swarm = Swarm()
    for _ in range(12):
        row = swarm.work(100, A)
        swarm.feed(A, inputs.PeerDown(ME, ""))
        swarm.now += WEEK_S
    assert (row.total.training_s, [week.training_s for week in row.weeks.values()]) == (1200, [100] * 8)


def test_weeks_have_their_iso_names() -> None:
    for unix_s in range(MONDAY - 1, MONDAY + 700 * WEEK_S, WEEK_S // 2):
        assert week_name(week_of(unix_s)) == f"{datetime.fromtimestamp(unix_s, UTC):%G-W%V}"


@pytest.mark.parametrize(
    "forged", [receipt(ME), receipt(STRANGERS[0]), receipt(A, B), receipt(A)[:-1] + b"\1", b""], ids=range(5)
)
def test_forged_receipts_are_refused(forged: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        store_of(record(ME, forged))


def test_avoiding_honest_witnesses_earns_nothing() -> None:
    honest = record(D, *(receipt(one, D, Tally(7000, 7000, 7000)) for one in (A, B, C)))
    rows = store_of(record(ME, receipt(A), receipt(A), receipt(B)), honest).table(MONDAY).rows
    assert [row.total.training_s for row in rows] == [7, 0]


def test_a_witness_cannot_take_credit_back() -> None:
    swarm = Swarm()
    row = swarm.work(100, A, B, C)
    with pytest.raises(RemoteProtocolError):
        swarm.members[ME].book.add_receipt(A, receipt(A, ME, Tally()), MONDAY)
    assert swarm.ask() == row


def test_a_transfer_needs_both_keys_and_neither_adds_nor_copies() -> None:
    swarm = Swarm()
    swarm.work(100, A, B, C)
    swarm.work(30, A, B, C, me=D)
    old = swarm.members[ME].book
    with pytest.raises(RemoteProtocolError):
        ReceiptBook(codec_of(E), old.transfer(D, b"", MONDAY))
    for heir in (E, D):
        swarm.members[heir].book = ReceiptBook(codec_of(heir), old.transfer(heir, b"", MONDAY))
        swarm.ask(A, me=heir)
    (row,) = swarm.members[A].store.table(MONDAY).rows
    assert (row.id, row.peer, row.total.training_s) == (peer_text(ME), peer_text(D), 100)


def test_credit_can_move_to_a_witness_but_not_from_an_invented_identity() -> None:
    swarm = Swarm()
    row = swarm.work(100, A, B, C)
    swarm.members[A].book = ReceiptBook(codec_of(A), swarm.members[ME].book.transfer(A, b"", MONDAY))
    moved = swarm.ask(me=A)
    assert (moved.total, moved.confirmed) == (row.total, True)
    invented = ReceiptBook(codec_of(STRANGERS[0]), SavedCredit())
    with pytest.raises(RemoteProtocolError):
        ReceiptBook(codec_of(A), invented.transfer(A, b"", MONDAY))


def test_the_table_does_not_depend_on_the_order_of_records() -> None:
    records = [
        record(peer, receipt(F, peer, Tally(0, 1000 * n)), serial=n // 2)
        for peer in PEERS[:4]
        for n in range(4)
    ]
    records.append(record(A, serial=2, hidden=True))
    tables = [store_of(*Random(n).sample(records, len(records))).table(MONDAY, B.__eq__) for n in range(6)]
    assert tables == [tables[0]] * 6
    assert {row.id for row in tables[0].rows} == {peer_text(ME), peer_text(C)}


def test_a_full_store_keeps_credit_and_opt_outs_and_lists_its_changes() -> None:
    kept = record(ME, *map(receipt, (A, B, C))), record(A, hidden=True)
    store = store_of(*kept, *(record(peer_number(n)) for n in range(10, 800)), bytes_max=700_000)
    assert store.size_bytes <= 700_000
    assert {ME, A} < set(store.records)
    first = store.changes(StoreChanges())
    last = store.changes(first)
    assert [one.author for one in first.versions + last.versions] == list(store.records)
    assert last.versions != store.changes(last).versions == ()
    assert store.changes(replace(last, boot=2)) == first


def test_names_stay_text_in_a_badge() -> None:
    name = '"><script>&\0\uffff'
    image = ElementTree.fromstring(badge(CreditRow("", "", name, "cpu", CreditTotals(training_s=7200)), name))
    assert {part.tag.split("}")[1] for part in image.iter()} == {"svg", "title", "rect", "text"}
    assert image.attrib["aria-label"].endswith("<script>&··: 2 h of training (unconfirmed)")
