"""The report store merges in any order, always knows the best report, and is bounded."""

from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2ptrain.membership.report_store import Rank, ReportStore, SignedReport, rank
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.signed_envelope import Verified
from p2ptrain.protocol.types import PeerId
from tests.helpers import offer, peer


def stated(
    author: int, loss: float | None, *, boot: int = 1, sequence: int = 1, step: int = 0
) -> SignedReport:
    """Return a report without the cost of signing. Equal reports have equal bytes."""
    report = Report(step, 0, loss or 0.0, None, None if loss is None else offer(loss))
    raw = repr((author, boot, sequence, loss, step)).encode()
    return Verified(peer(author), boot, sequence, report, raw)


def known(store: ReportStore) -> dict[PeerId, SignedReport]:
    return {entry.report.sender: entry.report for entry in store.entries()}


ANY_REPORT = st.builds(
    stated,
    st.integers(0, 4),
    st.none() | st.sampled_from([0.125, 0.25, 0.5, 1.0]),
    boot=st.integers(1, 2),
    sequence=st.integers(1, 4),
)
FORGET = st.integers(0, 4)
REFUTE = st.tuples(st.sampled_from([0.125, 0.25, 0.5]), st.sampled_from([0.1875, 0.75, inf]))


class Model:
    """A naive reference implementation of the store."""

    def __init__(self) -> None:
        self.newest: dict[PeerId, SignedReport] = {}
        self.forgotten: dict[PeerId, SignedReport] = {}
        self.found: dict[str, float] = {}

    def learn(self, report: SignedReport) -> None:
        old = self.newest.get(report.sender) or self.forgotten.get(report.sender)
        if old is None or (old.boot, old.sequence, old.raw) < (report.boot, report.sequence, report.raw):
            self.newest[report.sender] = report

    def forget(self, who: PeerId) -> None:
        if who in self.newest:
            self.forgotten[who] = self.newest.pop(who)

    def best(self) -> SignedReport | None:
        offering = [report for report in self.newest.values() if self.rank(report)[0] < inf]
        return min(offering, key=self.rank, default=None)

    def rank(self, report: SignedReport) -> Rank:
        loss, name, author = rank(report)
        return (max(loss, self.found.get(name, loss)), name, author)


@given(st.lists(ANY_REPORT | FORGET | REFUTE, max_size=40))
def test_the_best_is_right_after_every_step(steps: list[SignedReport | int | tuple[float, float]]) -> None:
    store, model = ReportStore(), Model()
    for step in steps:
        if isinstance(step, int):
            store.forget(peer(step))
            model.forget(peer(step))
        elif isinstance(step, tuple):
            refuted, found = offer(step[0]).blob, step[1]
            store.refute(refuted, found)
            model.found[refuted] = found
        else:
            store.learn(step, now=0.0)
            model.learn(step)
        assert known(store) == model.newest
        assert store.best() == model.best()


@given(st.lists(ANY_REPORT, max_size=20), st.randoms(use_true_random=False))
def test_order_and_duplicates_do_not_matter(reports: list[SignedReport], rng: Random) -> None:
    """The newest wins, even if an author signs two reports under one number."""
    one, other = ReportStore(), ReportStore()
    for report in reports:
        one.learn(report, now=0.0)
    mixed = [*reports, *rng.choices(reports, k=5)] if reports else []
    rng.shuffle(mixed)
    for report in mixed:
        other.learn(report, now=0.0)
    assert known(one) == known(other)
    assert one.best() == other.best()


def test_only_a_newer_report_of_an_author_is_news() -> None:
    store = ReportStore()
    assert store.learn(stated(1, 0.5, sequence=2), now=0.0)
    assert not store.learn(stated(1, 0.5, sequence=2), now=1.0)
    assert not store.learn(stated(1, 0.1, sequence=1), now=1.0)
    assert store.learn(stated(1, 0.9, sequence=3), now=1.0)
    assert store.learn(stated(1, 0.9, boot=2, sequence=1), now=1.0)


def test_ranking_uses_the_offered_loss() -> None:
    store = ReportStore()
    store.learn(stated(1, 0.5), now=0.0)
    store.learn(stated(2, None), now=0.0)
    best = store.best()
    assert best is not None
    assert best.sender == peer(1)


def test_equal_losses_have_one_winner_everywhere() -> None:
    one, other = ReportStore(), ReportStore()
    reports = [stated(1, 0.5), stated(2, 0.5), stated(3, 0.5)]
    for store, order in ((one, reports), (other, reports[::-1])):
        for report in order:
            store.learn(report, now=0.0)
    assert one.best() == other.best() == reports[0]


@pytest.mark.parametrize("seed", [2])
def test_the_store_is_bounded_and_keeps_the_best_and_newest(seed: int) -> None:
    rng, store, best = Random(seed), ReportStore(), 1e9
    fresh: list[PeerId] = []
    for author in range(4 * limits.REPORTS_MAX):
        loss = round(rng.uniform(1, 1000), 6)
        best = min(best, loss)
        newest = stated(author, loss)
        store.learn(newest, now=float(author))
        fresh.append(newest.sender)
        assert len(known(store)) <= limits.REPORTS_MAX, seed
        assert len(store._turn) <= limits.REPORTS_MAX, seed
        assert set(fresh[-limits.REPORTS_MAX // 4 :]) <= set(known(store)), seed
        found = store.best()
        assert found is not None
        assert found.message.loss == best, seed


def test_every_report_gets_a_turn() -> None:
    store = ReportStore()
    assert store.next_in_turn() is None
    reports = [stated(author, author / 8) for author in range(1, 6)]
    for report in reports:
        store.learn(report, now=0.0)
    for _ in range(3):
        turn = [store.next_in_turn() for _ in reports]
        assert sorted(r.sender for r in turn if r) == [r.sender for r in reports]


def test_a_forgotten_author_misses_its_turn() -> None:
    store = ReportStore()
    for author in (1, 2):
        store.learn(stated(author, 0.5), now=0.0)
    store.next_in_turn()
    store.forget(peer(1))
    store.forget(peer(2))
    assert store.next_in_turn() is None


def test_ranking_skips_old_reports_and_those_without_offers() -> None:
    store = ReportStore()
    store.learn(stated(1, 0.5), now=0.0)
    store.learn(stated(2, 0.25), now=20.0)
    store.learn(stated(3, None), now=20.0)
    store.learn(stated(4, 0.75), now=20.0)
    chosen = [report.sender for report, _ in store.ranked(now=30.0, fresh_s=15.0, without=peer(4))]
    assert chosen == [peer(2)]
    assert [r.sender for r, _ in store.ranked(30.0, 60.0, peer(9))] == [peer(2), peer(1), peer(4)]
