"""Deltas and error feedback."""

import msgspec
import pytest
import torch

from lab.trainer.codec_accuracy import Plan, train
from lab.trainer.helpers import weights
from p2ptrain.protocol.effects import Adopt, Combine, Drop, Evaluate, Publish, Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Combined, Evaluated, LearnFailed, Published
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.blobs import FolderBlobs

DECAY = 0.95
SUM, RESIDUAL, MOVE = Slot(Ref("sum")), Slot(Ref("residual")), Slot(Ref("move"))


def slot(engine, name):
    return engine.weights.refs.get(name)


def trained(engine):
    return engine.trainer.vector.spec.trainable


@pytest.mark.parametrize("task", ["toys:plain", "toys:normed"])
@pytest.mark.parametrize("codec", ["f32", "bf16", "int8", "topk", "topk10"])
def test_two_peers_agree_and_lose_nothing(engine, task, codec):
    """Both peers reach base + mean delta, and sent + residual = movement in every round."""
    peers = [engine(task, slot=number, parts=2, peer_seed=number) for number in range(2)]
    left = [torch.zeros_like(weights(peers[0])) for _ in peers]
    feedback = ()
    for _ in range(4):
        base = [peer.perform(Publish("base")).blob for peer in peers]
        assert base[0] == base[1], "equal weights have the same id"
        before, deltas, moves = weights(peers[0]), [], []
        for peer in peers:
            peer.perform(Train(5))
            moves.append(weights(peer) - before)
            assert peer.perform(Combine("c", SUM, ((1.0, OWN), *feedback))) == Combined("c")
            published = peer.perform(Publish("p", SUM, base[0], codec))
            vector = peer.trainer.vector
            extras = vector.extras.encode(vector.carried()) if task == "toys:normed" else b""
            assert published.size_bytes == packing.blob_bytes(vector.spec, codec, base[0]) + len(extras)
            assert peer.perform(Combine("c", RESIDUAL, ((1.0, SUM), (-1.0, published.blob)))) == Combined("c")
            deltas.append(published.blob)
        feedback = ((DECAY, RESIDUAL),)
        for number, peer in enumerate(peers):
            peer.blobs.share_from(deltas[1 - number], peers[1 - number].blobs)
            peer.accept(deltas[1 - number])
            assert peer.perform(Combine("c", OWN, tuple((0.5, blob) for blob in deltas))) == Combined("c")
        assert torch.equal(weights(peers[0]), weights(peers[1]))
        count = trained(peers[0])
        for number, peer in enumerate(peers):
            sent = slot(peer, deltas[number]) - before
            expected = moves[number] + DECAY * left[number]
            left[number] = slot(peer, RESIDUAL).clone()
            torch.testing.assert_close((sent + left[number])[:count], expected[:count], atol=1e-6, rtol=0)
            assert not left[number][count:].any(), "statistics are sent exactly"
        assert codec == "f32" or left[0].any()


def test_a_delta_may_come_before_its_base(engine):
    one, other = engine(), engine(seed=1)
    base = one.perform(Publish("base")).blob
    one.perform(Train(5))
    delta = one.perform(Publish("p", OWN, base)).blob
    other.blobs.share_from(delta, one.blobs)
    other.accept(delta)
    for effect in (Adopt("x", delta), Combine("x", MOVE, ((1.0, delta),)), Evaluate("x", (delta,))):
        reply = other.perform(effect)
        assert isinstance(reply, LearnFailed)
        assert base[:12] in reply.reason
    other.blobs.share_from(base, one.blobs)
    assert isinstance(other.perform(Evaluate("x", (delta, base))), Evaluated)
    other.perform(Adopt("a", delta))
    torch.testing.assert_close(weights(other), weights(one), atol=1e-6, rtol=0)


def test_a_difference_is_a_combination(engine):
    """No reference to a bare difference is needed: coefficients that add up to 0 make one."""
    one = engine()
    base = one.perform(Publish("base")).blob
    start = weights(one)
    one.perform(Train(5))
    delta = one.perform(Publish("p", OWN, base, "f32")).blob
    assert one.perform(Combine("c", MOVE, ((1.0, delta), (-1.0, base)))) == Combined("c")
    torch.testing.assert_close(slot(one, MOVE), weights(one) - start, atol=1e-6, rtol=0)


@pytest.mark.attack
def test_deltas_do_not_build_on_deltas(engine, tmp_path):
    one, other = engine(), engine()
    base = one.perform(Publish("base")).blob
    one.perform(Train(5))
    delta = one.perform(Publish("p", OWN, base)).blob
    reply = one.perform(Publish("x", OWN, delta))
    assert isinstance(reply, LearnFailed)
    assert "cannot build on another delta" in reply.reason
    spec = one.trainer.vector.spec
    second, _ = one.blobs.put(
        packing.encode(weights(one), spec, "f32", packing.DeltaBase(delta, weights(one)))
    )
    other.blobs.share_from(second, one.blobs)
    other.accept(second)
    other.blobs.share_from(delta, one.blobs)
    for _ in range(2):
        with pytest.raises(WeightsError, match="cannot build on another delta"):
            other.accept(second)
    itself = packing.encode(weights(one), spec, "f32", packing.DeltaBase(BlobId(Ref("7" * 64)), weights(one)))
    (tmp_path / ("7" * 64)).write_bytes(b"".join(itself))
    one = engine(blobs=FolderBlobs(tmp_path))
    with pytest.raises(WeightsError, match="cannot build on another delta"):
        one.accept(BlobId(Ref("7" * 64)))


def test_an_invalid_publish_fails(engine):
    one = engine()
    base = one.perform(Publish("base")).blob
    for effect, reason in (
        (Publish("x", OWN, None, "topk"), "deltas"),
        (Publish("x", OWN, base, "f8"), "no codec `f8`"),
        (Publish("x", OWN, BlobId(Ref("0" * 64))), "not here"),
    ):
        reply = one.perform(effect)
        assert isinstance(reply, LearnFailed)
        assert reply.tag == "x"
        assert reason in reply.reason
    one.perform(Drop(base))
    assert isinstance(one.perform(Publish("x", OWN, base)), LearnFailed)


def test_f32_weights_are_allowed_in_an_int8_swarm(engine):
    one, other = engine(codec="int8"), engine(codec="int8", seed=1)
    small, exact = one.perform(Publish("p")), one.perform(Publish("p", codec="f32"))
    assert isinstance(small, Published)
    assert small.size_bytes < exact.size_bytes
    other.blobs.share_from(exact.blob, one.blobs)
    other.perform(Adopt("a", exact.blob))
    assert torch.equal(weights(other), weights(one))


def test_journals_of_older_versions_have_the_same_effects():
    assert msgspec.json.encode(Publish("p")) == b'{"type":"Publish","tag":"p","ref":"own"}'


@pytest.mark.thorough
def test_one_percent_with_feedback_is_nearly_as_good_as_f32():
    """A short form of `python -m benchmarks.training.codec_accuracy`."""
    plan = Plan(task="digits", peers=2, steps=300, local_steps=5)
    exact, sparse = train(plan, "f32", seed=0), train(plan, "topk", seed=0)
    assert exact.accuracy > 0.85
    assert sparse.accuracy > exact.accuracy - 0.03
    assert sparse.sent_bytes < exact.sent_bytes / 20
