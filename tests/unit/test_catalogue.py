"""Which dated snapshots an archiver holds, and which of them a rollback goes to."""

from itertools import pairwise

from msgspec.structs import replace

from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.types import PeerId, hash_blob
from p2ptrain.strategies.diloco.messages import Position, SnapshotOffer
from p2ptrain.strategies.diloco.state.catalogue import KEPT_MAX, Catalogue, KeptSnapshot, Report

HALF_HOUR_S = 1800
SIZE = 100


def kept(number, loss=3.0, *, is_trusted=False, is_abandoned=False):
    """The snapshot after so many half hours."""
    digest = number.to_bytes(32, "little")
    offer = SnapshotOffer(Position(number, digest, number), (), 1, (Piece(hash_blob(digest), SIZE),), ())
    report = Report(PeerId(bytes(32)), loss, is_trusted)
    return KeptSnapshot(offer, HALF_HOUR_S * number, (report,), is_abandoned)


def holding(snapshots, room_bytes=10 * SIZE):
    catalogue = Catalogue()
    for one in snapshots:
        catalogue = catalogue.with_kept(one, room_bytes)
    return catalogue


def test_after_two_weeks_it_has_the_last_hour_and_the_day_before_yesterday():
    catalogue = holding(map(kept, range(1, 673)))
    ages = [672 - one.work for one in reversed(catalogue.kept)]
    assert (len(ages), ages[0]) == (KEPT_MAX, 0)
    assert ages[1] <= 2
    assert 96 <= ages[-1] <= 300
    assert all(older <= 5 * younger for younger, older in pairwise(ages[1:])), ages
    assert Catalogue.decode(catalogue.encode()) == catalogue


def test_lack_of_room_never_drops_the_way_back_or_the_way_to_undo_that():
    snapshots = [kept(1, is_trusted=True), kept(2), kept(3, is_abandoned=True), kept(4, 2.5)]
    catalogue = holding([*snapshots, *(kept(number, 9.0) for number in range(5, 20))], room_bytes=SIZE)
    assert [one.work for one in catalogue.kept] == [1, 3, 4, 19]
    assert catalogue.last_good().work == 4


def test_a_rollback_goes_to_the_most_work_with_a_bearable_loss():
    assert holding([kept(1, 3.0), kept(2, 3.01), kept(3, 3.11), kept(4, 3.12)]).last_good().work == 3


def test_thinning_keeps_the_best_snapshot_so_a_creeping_loss_never_becomes_bearable():
    falling = [kept(number, 4.0 - number / 10) for number in range(1, 11)]
    creeping = [kept(10 + number, 3.0 + number / 100) for number in range(1, 200)]
    catalogue = holding([*falling, *creeping])
    assert (catalogue.best().work, catalogue.last_good().work) == (10, 21)


def test_a_trusted_members_loss_overrules_strangers():
    one = kept(1, 3.0, is_trusted=True)
    for number in range(1, 9):
        one = one.with_report(Report(PeerId(bytes([number]) * 32), 9.0, False))
    assert one.loss == 3.0
    assert replace(one, reports=tuple(each for each in one.reports if not each.is_trusted)).loss == 9.0


def test_one_low_report_among_strangers_does_not_count():
    assert kept(1, 3.0).with_report(Report(PeerId(b"1" * 32), 0.1, False)).loss == 3.0


def test_a_strangers_low_loss_does_not_beat_a_later_snapshot_of_a_trusted_member():
    catalogue = holding([kept(1, 0.1), kept(2, 3.0, is_trusted=True)])
    assert catalogue.best().work == catalogue.last_good().work == 2


def test_strangers_push_out_neither_the_best_nor_the_latest_that_a_trusted_member_has_measured():
    trusted = [kept(1, 3.0, is_trusted=True), kept(2, 3.2, is_trusted=True)]
    catalogue = holding([*trusted, *(kept(number, 0.1) for number in range(3, 300))], room_bytes=SIZE)
    assert ([one.work for one in catalogue.kept], catalogue.vouched_work) == ([1, 2, 299], 2)


def test_a_trusted_member_does_not_vouch_for_weights_that_it_has_found_ruined():
    assert holding([kept(1, 3.0, is_trusted=True), kept(2, 9.0, is_trusted=True)]).vouched_work == 1


def test_a_damaged_file_reads_as_an_empty_catalogue():
    assert Catalogue.decode(holding([kept(1)]).encode()[:-9]) == Catalogue()
