"""Summaries converge, outlast their authors and outvote liars."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from p2ptrain.daemon.page.content import _chart
from p2ptrain.daemon.page.summary import (
    CURVE_POINTS_MAX,
    WITNESSES_MAX,
    CurvePoint,
    PublicSample,
    SummaryStore,
    TrainingSummary,
    agree,
    extend,
    sign_summary,
)
from p2ptrain.daemon.page.summary_writer import may_sample
from p2ptrain.display.formatting import number
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from tests.net.conftest import Swarm

NOW = int(wall_clock().timestamp())


def truth(start: int, end: int, step: int = 10) -> list[CurvePoint]:
    return [CurvePoint(at, 3 - at / 1e6) for at in range(start, end + 1, step)]


class Author:
    def __init__(self, swarm: Swarm, slot: int = 0) -> None:
        self.identity = Identity.create()
        self.membership = swarm.certify(self.identity, slot=slot)

    def sign(self, time: int = NOW, **fields: Any) -> bytes:
        fields = {"chain": self.membership.chain, "curve": (CurvePoint(time, 1.0),), **fields}
        return sign_summary(self.identity, self.membership.swarm, TrainingSummary(time=time, **fields))

    def store(self, folder: Path, revoked: Any = ()) -> SummaryStore:
        return SummaryStore(folder / "summaries", self.membership, lambda member: member.peer in revoked)


def test_any_order_gives_the_same_bounded_store(tmp_path: Path) -> None:
    swarm, rng = Swarm(), Random(1)
    authors = [Author(swarm, slot) for slot in range(12)]
    signed = [one.sign(NOW - rng.choice((0, 9, 5000)), parameters=n) for one in authors for n in range(2)]
    stores = [authors[0].store(tmp_path) for _ in range(4)]
    for store in stores:
        for raw in rng.sample(signed, len(signed)):
            store.merge([raw], NOW)
        assert store.held == stores[0].held
    assert len({one.author.peer for one in store.held}) == WITNESSES_MAX
    store.save()
    assert authors[0].store(tmp_path).held == store.held


def test_invalid_and_revoked_summaries_are_dropped(tmp_path: Path) -> None:
    swarm, revoked = Swarm(), []
    author = Author(swarm)
    store = author.store(tmp_path, revoked)
    invalid = [
        b"",
        Author(Swarm()).sign(),
        Author(swarm).sign(chain=author.membership.chain),
        author.sign(NOW + 1000),
        author.sign(curve=()),
        author.sign(curve=(CurvePoint(0, 1.0),)),
        author.sign(curve=(CurvePoint(NOW, float("nan")),)),
        author.sign(curve=(CurvePoint(NOW, 1.0), CurvePoint(NOW - 1, 1.0))),
        author.sign(milestones={"x" * 60_000: 0}),
    ]
    store.merge(invalid, NOW)
    assert not store.held
    store.merge([author.sign()], NOW + 365 * 86400)  # its certificate has expired since
    assert store.held
    revoked.append(author.identity.peer)
    assert not store.held


@pytest.mark.parametrize("content", [b"", b"\x91", b"text", b"\x91\xc4\x01x"])
def test_a_damaged_file_is_an_empty_store(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "summaries").write_bytes(content)
    assert Author(Swarm()).store(tmp_path).held == []


@pytest.mark.parametrize(("honest", "liars"), [(1, 1), (2, 1), (4, 3)])
@pytest.mark.parametrize("loss", [0.0, 1e30])
def test_a_minority_changes_nothing(honest: int, liars: int, loss: float) -> None:
    good = TrainingSummary(b"", 2000, extend((), truth(1000, 2000)), 50, sample=PublicSample(2000, "good"))
    curve = CurvePoint(0, loss, 1.0), CurvePoint(2300, loss, 1.0)
    bad = TrainingSummary(b"", 2300, curve, 9, 999.0, True, "", {"accuracy:99": 0}, PublicSample(2300, "bad"))
    assert agree([good] * honest + [bad] * liars, 2000) == agree([good], 2000)
    assert agree([good], 2000).curve == good.curve


def test_the_start_survives_a_month_of_changing_members() -> None:
    held, stay_s = [], 86400 // 2
    for end in range(stay_s, 61 * stay_s, stay_s):
        curve = extend(agree(held, end).curve, truth(end - stay_s, end, 600))
        held = [*held, TrainingSummary(b"", end, curve)][-WITNESSES_MAX:]
    curve = agree(held, end).curve
    assert (curve[0].time, curve[-1].time) == (0, end)
    assert CURVE_POINTS_MAX // 2 <= len(curve) <= CURVE_POINTS_MAX
    assert [one.loss for one in curve] == pytest.approx([3 - one.time / 1e6 for one in curve], abs=1e-3)


def test_latecomers_do_not_outvote_the_only_witness_of_the_start() -> None:
    first, late = (TrainingSummary(b"", 900, extend((), truth(start, 900))) for start in (0, 800))
    assert agree([first, late, late], 900).curve[0] == first.curve[0]


@pytest.mark.parametrize(
    ("task", "data", "allowed"),
    [
        ("fashion", "", [True, True]),
        ("textures", "", [False, True]),
        ("mine:task", "", [False, True]),
        ("pictures", "own", [False, True]),
        ("text", "same", [False, True]),
        ("text", "own", [False, False]),
        ("text", "shared", [True, True]),
    ],
)
def test_private_data_needs_consent(task: str, data: str, allowed: list[bool]) -> None:
    manifest = Manifest(name="x", task=task, task_config={"schema": "blob:0", "data": data} if data else {})
    assert [may_sample(manifest, consents=consents) for consents in (False, True)] == allowed


def test_a_chart_rounds_its_last_loss_as_the_score_is_rounded() -> None:
    for loss in (0.634746, 0.634754, 0.123449, 0.123451):
        assert f">{number(loss)}<" in _chart([CurvePoint(NOW, 5.0), CurvePoint(NOW + 60, loss)], "loss", True)
