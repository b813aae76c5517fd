"""Vertical training: each peer's share, row matching and the joint output."""

import random
from functools import cache
from typing import Any, Literal

import pytest
import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot
from torch.utils.data import TensorDataset

from lab.trainer.helpers import InspectedEngine
from p2ptrain.protocol.effects import Combine, Evaluate, Guide, Match, Publish, Split, Train
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.inputs import Combined, Evaluated, LearnFailed, Published
from p2ptrain.protocol.types import OWN, BlobId
from p2ptrain.trainer import vertical as columns_task
from p2ptrain.trainer.data.loader import load
from p2ptrain.trainer.data.row_names import ABSENT, hashed, match_rows, pack, unpack
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.vertical import CURVATURE, columns_of, goals, held, is_bounded
from p2ptrain.trainer.weights.blobs import MemoryBlobs

Answers = Literal["one", "all"]
PARTS = 3
ROWS = 1437 + 360


class Peer:
    """One holder of columns of `digits`, and the engine that trains on them."""

    def __init__(self, slot: int, blobs: MemoryBlobs, answers: Answers = "all", seed: int = 0) -> None:
        self.blobs = blobs
        setup = Setup(task="digits", parts=PARTS, slot=slot, peer_seed=slot, columns=True, device="cpu")
        self.engine = InspectedEngine(replace(setup, answers=answers, seed=seed), blobs)
        self.ready = self.engine.ready()
        self.own = self.ready.layers[slot].ranges

    def find(self, others: list[Peer]) -> None:
        """Match the local rows with the other peers'."""
        for other in others:
            if other is not self:
                blobs = [self.blobs.put(pack(peer.engine.names))[0] for peer in (self, other)]
                assert self.engine.perform(Match("m", other.ready.part, *blobs)) == Combined("m")

    def publish(self) -> BlobId:
        published = self.engine.perform(Publish("given", OWN, ranges=self.own))
        assert isinstance(published, Published)
        return published.blob

    def receive(self, others: list[Peer]) -> None:
        for other in others:
            if other is not self:
                self.engine.perform(Combine("take", OWN, ((1.0, other.publish()),), ranges=other.own))

    def accuracy(self) -> float:
        reply = self.engine.perform(Evaluate("e", (OWN,), Split.TEST))
        assert isinstance(reply, Evaluated)
        return reply.accuracies[0]


@pytest.fixture(scope="module")
def peers() -> list[Peer]:
    blobs = MemoryBlobs()
    found = [Peer(slot, blobs) for slot in range(PARTS)]
    for peer in found:
        peer.find(found)
    return found


@cache
def trained(answers: Answers, seed: int = 0) -> list[Peer]:
    blobs = MemoryBlobs()
    together = [Peer(slot, blobs, answers, seed) for slot in range(PARTS)]
    for peer in together:
        peer.find(together)
    for _ in range(6):
        for peer in together:
            peer.receive(together)
        for peer in together:
            peer.engine.perform(Train(40, guide=Guide(others=PARTS - 1)))
    for peer in together:
        peer.receive(together)
    return together


def table(peer: Peer) -> tuple[Tensor, Tensor]:
    """Return a peer's output table and row indices."""
    columns = peer.engine.columns
    assert columns is not None
    return columns.net.given, columns.net.places


# -- shares ------------------------------------------------------------------------------------------


def test_features_are_held_whole_and_by_one_peer_each() -> None:
    widths = (1, 9, 1, 16, 1, 7)
    slices = [columns_of(part, 4, widths) for part in range(4)]
    assert [(one.start, one.stop) for one in slices] == [(0, 1), (1, 11), (11, 27), (27, 35)]
    with pytest.raises(ManifestError, match="6 features cannot be divided among 7"):
        columns_of(0, 7, widths)


def test_peers_have_disjoint_columns_and_their_own_row_order(peers: list[Peer]) -> None:
    seen = torch.zeros(8)
    for peer in peers:
        _, images, _ = peer.engine.splits.training.take(slice(None))
        seen += images.float().sum((0, 1, 2)) > 0
        assert len(peer.engine.names) == held(1437) + held(360) < ROWS
    assert seen.tolist() == [1.0] * 8, "each column is one peer's"
    assert peers[0].engine.names[:9] != peers[1].engine.names[:9]


def test_all_hold_out_the_same_rows(peers: list[Peer]) -> None:
    """Otherwise other peers would have trained on this peer's validation rows."""
    out, trained = [], []
    for peer in peers:
        names, splits = peer.engine.names, peer.engine.splits
        out += [names[row] for row in splits.validation.take(slice(None))[0].tolist()]
        trained += [names[row] for row in splits.training.take(slice(None))[0].tolist()]
    assert not dict.fromkeys(out).keys() & dict.fromkeys(trained).keys()
    assert 0.1 < len(out) / len(out + trained) < 0.2


# -- row matching ------------------------------------------------------------------------------------


def test_rows_are_found_by_names_in_any_order() -> None:
    names = [hashed(str(number), 7) for number in range(50)]
    other = random.Random(1).sample(names, 40)
    found = match_rows(names, other)
    assert [other[place] for place in found if place != ABSENT] == [name for name in names if name in other]
    assert found.count(ABSENT) == 10
    assert hashed("1", 7) != hashed("1", 8), "another swarm has other names"


def test_malformed_names_are_refused(peers: list[Peer]) -> None:
    good = b"".join(pack(peers[0].engine.names))
    assert unpack(good, len(peers[0].engine.names)) == peers[0].engine.names
    for bad in (good[:-1], good[:-32], good + bytes(32), good[:16]):
        blob, _ = peers[0].blobs.put([bad])
        with pytest.raises(WeightsError, match="names of"):
            peers[0].engine.accept(blob)


def test_a_peer_with_different_rows_is_refused(peers: list[Peer]) -> None:
    """Otherwise it would displace a peer that has the rows."""
    peer, places_before = peers[0], table(peers[0])[1].clone()
    others = [hashed(f"elsewhere {row}", 0) for row in range(len(peer.engine.names))]
    own, other = (peer.blobs.put(pack(names))[0] for names in (peer.engine.names, others))
    reply = peer.engine.perform(Match("m", 1, own, other))
    assert isinstance(reply, LearnFailed)
    assert torch.equal(table(peer)[1], places_before)


# -- the joint output --------------------------------------------------------------------------------


def test_every_peer_computes_the_same_sums(peers: list[Peer]) -> None:
    for peer in peers:
        peer.engine.perform(Train(20, guide=Guide(others=2)))
    for peer in peers:
        peer.receive(peers)
    outputs = [dict(zip(one.engine.names, table(one)[0][one.ready.part], strict=True)) for one in peers]
    for peer in peers:
        columns = peer.engine.columns
        assert columns is not None
        rows = torch.arange(len(peer.engine.names))
        sums = columns.net.sum_of(rows)
        for row in range(0, len(rows), 97):
            name = peer.engine.names[row]
            expected = torch.stack([one[name] for one in outputs if name in one]).sum(0)
            assert torch.allclose(sums[row], expected, atol=1e-6)


@pytest.mark.thorough
def test_joint_training_beats_every_single_peer() -> None:
    blobs = MemoryBlobs()
    alone, together = [Peer(slot, blobs) for slot in range(PARTS)], trained("all")
    for peer in alone:
        peer.engine.perform(Train(240))
    best = max(peer.accuracy() for peer in alone)
    assert min(peer.accuracy() for peer in together) > best + 0.015


def test_a_lone_peer_fills_only_its_own_table() -> None:
    peer = Peer(1, MemoryBlobs())
    peer.engine.perform(Train(30))
    first = table(peer)[0][1].clone()
    columns = peer.engine.columns
    assert columns is not None
    columns.refresh()
    assert torch.equal(table(peer)[0][1], first)
    assert table(peer)[0][0].abs().sum() == 0


# -- only one peer has the labels --------------------------------------------------------------------


def test_moving_towards_the_goals_lowers_every_rows_loss() -> None:
    """The curvature bound guarantees a decrease of at least the squared gradient."""
    generator = torch.Generator().manual_seed(5)
    sums = 4 * torch.randn(500, 3, generator=generator)
    classes = torch.randint(3, (500,), generator=generator)
    targets = goals(classification, nn.Identity(), (sums, classes), sums)
    moved = sums + 2 * CURVATURE * (targets - sums)
    gradients = sums.softmax(1) - one_hot(classes, 3)
    before, after = (cross_entropy(one, classes, reduction="none") for one in (sums, moved))
    assert bool((after <= before - gradients.square().sum(1) + 1e-5).all())


def test_other_losses_are_detected_by_their_gradients() -> None:
    sums, classes = torch.randn(2, 3, generator=torch.Generator().manual_seed(1)), torch.tensor([0, 2])
    assert is_bounded(classification, nn.Identity(), (sums, classes), sums)
    assert not is_bounded(
        lambda net, batch: mse_loss(net(batch[0]), torch.ones(2, 3)), nn.Identity(), (sums, classes), sums
    )


def test_only_training_rows_have_goals() -> None:
    peer = Peer(0, MemoryBlobs(), "one")
    targets, splits = peer.engine.columns.net.goals, peer.engine.splits  # type: ignore[union-attr]
    trained_on, held_out = (part.take(slice(None))[0] for part in (splits.training, splits.validation))
    assert bool((targets[trained_on].abs().sum(1) > 0).all())
    assert not targets[held_out].any()
    assert not targets[held(1437) :].any(), "test rows have no goals"


def test_a_peer_without_labels_never_reads_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wrong labels in its data make no difference."""

    def learned(*, is_honest: bool) -> Tensor:
        blobs = MemoryBlobs()
        holder = Peer(0, blobs, "one")
        with monkeypatch.context() as patch:
            if not is_honest:
                patch.setattr(columns_task, "load", mislabelled)
            peer = Peer(1, blobs, "one")
        assert (holder.ready.has_answers, peer.ready.has_answers) == (True, False)
        peer.find([holder])
        peer.receive([holder])
        peer.engine.perform(Train(20, guide=Guide(others=1)))
        return peer.engine.weights.numbers(OWN, ())

    right, wrong = learned(is_honest=True), learned(is_honest=False)
    assert torch.equal(right, wrong)


def mislabelled(*wanted: Any) -> TensorDataset:
    data = load(*wanted)
    assert isinstance(data, TensorDataset)
    images, classes = data.tensors
    return TensorDataset(images, (classes + 1) % 10)


@pytest.mark.thorough
def test_one_label_holder_is_nearly_as_good_as_all() -> None:
    gaps = [trained("all", seed)[-1].accuracy() - trained("one", seed)[-1].accuracy() for seed in range(5)]
    assert sum(gaps) / len(gaps) < 0.05
