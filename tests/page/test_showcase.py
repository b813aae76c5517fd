"""Showcases converge, outlast their authors and outvote liars."""

from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from p2ptrain.control.run import RunPoint
from p2ptrain.daemon.page.content import _accuracy_chart
from p2ptrain.daemon.page.showcase import (
    WITNESSES_MAX,
    PublicSample,
    Showcase,
    ShowcaseStore,
    agree,
    sign_showcase,
)
from p2ptrain.daemon.page.showcase_writer import may_sample
from p2ptrain.display.formatting import percent
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from tests.net.conftest import Swarm

NOW = int(wall_clock().timestamp())


class Author:
    def __init__(self, swarm: Swarm, slot: int = 0) -> None:
        self.identity = Identity.create()
        self.membership = swarm.certify(self.identity, slot=slot)

    def sign(self, time: int = NOW, **fields: Any) -> bytes:
        fields = {"chain": self.membership.chain, **fields}
        return sign_showcase(self.identity, self.membership.swarm, Showcase(time=time, **fields))

    def store(self, folder: Path, revoked: Any = ()) -> ShowcaseStore:
        return ShowcaseStore(folder / "summaries", self.membership, lambda member: member.peer in revoked)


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
        author.sign(0),
        author.sign(speedup=float("nan")),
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
def test_a_minority_changes_nothing(honest: int, liars: int) -> None:
    good = Showcase(b"", 2000, parameters=50, sample=PublicSample(2000, "good"))
    lies = {"parameters": 9, "speedup": 999.0, "milestones": {"accuracy:99": 0}, "token_bytes": 9.0}
    bad = Showcase(b"", 2300, sample=PublicSample(2300, "bad"), **lies)
    assert agree([good] * honest + [bad] * liars, 2000, 1000) == agree([good], 2000, 1000)
    assert agree([good], 2000, 1000).sample == good.sample


def test_a_stored_one_with_a_curve_still_opens(tmp_path: Path) -> None:
    author, sample = Author(Swarm()), PublicSample(NOW, "kept")
    curve = msgspec.Raw(msgspec.msgpack.encode([[NOW, 1.0, None]]))
    (tmp_path / "summaries").write_bytes(msgspec.msgpack.encode([author.sign(reserved=curve, sample=sample)]))
    assert [one.showcase.sample for one in author.store(tmp_path).held] == [sample]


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


def test_a_chart_rounds_its_last_accuracy_as_the_score_is_rounded() -> None:
    for accuracy in (0.634496, 0.634504, 0.123499, 0.123501):
        curve = [RunPoint(NOW, 1, 0, 5.0, 0.1), RunPoint(NOW + 60, 1, 9, 1.0, accuracy)]
        assert f">{percent(accuracy)}<" in _accuracy_chart(curve, True)
