"""Every training effect, and how it fails."""

import math
import sys
from dataclasses import replace

import pytest
import torch
from torch.utils.data import TensorDataset

from lab.trainer.helpers import weights
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import (
    Adopt,
    Checkpoint,
    Combine,
    Drop,
    Evaluate,
    Fresh,
    OptimizerState,
    Publish,
    Split,
    Train,
)
from p2ptrain.protocol.errors import ConfigError, ManifestError, WeightsError
from p2ptrain.protocol.inputs import Adopted, Combined, LearnFailed, Published, Saved
from p2ptrain.protocol.types import OWN, BlobId, Ref, Slot, chunk_digest, hash_blob
from p2ptrain.trainer.weights.blobs import FolderBlobs, MemoryBlobs
from tests.trainer.loop_rig import LoopRig

A, B = Slot(Ref("a")), Slot(Ref("b"))
MISSING = BlobId(Ref("0" * 64))


def test_ready_describes_the_model(engine):
    one = engine("toys:normed")
    ready = one.ready()
    assert (ready.step, ready.samples, ready.memory) == (0, 0, b"")
    assert ready.parameters == 4 * 8 + 8 + 16 + 8 * 3 + 3
    assert ready.epoch_steps == len(one.splits.training) // one.trainer.batch_size
    no_extras = one.trainer.vector.extras.encode({})
    assert ready.blob_bytes + len(no_extras) == one.perform(Publish("p")).size_bytes


def test_evaluate_equals_a_plain_computation(engine):
    one = engine()
    one.perform(Train(50))
    reply = one.perform(Evaluate("t", (OWN,), Split.TEST))
    net = one.trainer.net
    assert net.training
    net.eval()
    inputs, classes = one.splits.test.take(slice(None))
    with torch.no_grad():
        scores = net(inputs)
    losses = torch.nn.functional.cross_entropy(scores, classes, reduction="none")
    assert reply.tag == "t"
    assert reply.examples == 50
    assert reply.losses[0] == pytest.approx(float(losses.mean()), rel=1e-5)
    assert reply.errors[0] == pytest.approx(float(losses.std() / 50**0.5), rel=1e-5)
    assert reply.accuracies[0] == pytest.approx(float((scores.argmax(1) == classes).float().mean()))
    assert reply.distances == (0.0,)


def test_a_loss_for_the_whole_batch_has_an_error_too(engine):
    one, other = engine("toys:normed"), engine()
    batches = one.perform(Evaluate("t", (OWN,), Split.TEST))
    examples = other.perform(Evaluate("t", (OWN,), Split.TEST))
    assert 0 < batches.errors[0] < 10 * examples.errors[0]
    assert math.isnan(batches.accuracies[0])
    few = one.perform(Evaluate("t", (OWN,), examples_max=3))
    assert few.errors[0] == pytest.approx(few.losses[0] / 3**0.5), "estimated from a single value"


@pytest.mark.parametrize(
    "names", [torch.arange(25).repeat_interleave(2), [f"{n // 2}.jpg" for n in range(50)]]
)
def test_a_group_counts_as_one_sample(engine, monkeypatch, names):
    """Duplicated examples must not shrink the standard errors."""

    def doubled(cfg, split):
        inputs = torch.randn(100 if split == "train" else 25, 4).repeat_interleave(2, 0)
        examples = TensorDataset(inputs, (inputs.sum(1) > 0).long())
        examples.groups = names if split == "test" else torch.arange(100).repeat_interleave(2)
        return examples

    monkeypatch.setattr(sys.modules["toys"], "plain", replace(sys.modules["toys"].plain, data=doubled))
    one = engine()
    reply = one.perform(Evaluate("t", (OWN,), Split.TEST))
    score = one.evaluator.score(one.splits.test)
    losses = score.losses
    assert reply.examples == 50
    assert reply.errors[0] == pytest.approx(float(losses.std() / 25**0.5))
    assert len(losses) == 25
    right = reply.accuracies[0]
    assert score.accuracy_error == pytest.approx((right * (1 - right) / 24) ** 0.5)


def test_groups_must_cover_all_examples(engine, monkeypatch):
    """Otherwise validation data could silently leak into training."""

    def data(cfg, split):
        examples = TensorDataset(torch.randn(100, 4), torch.zeros(100, dtype=torch.int64))
        examples.groups = ["a", "b"]
        return examples

    monkeypatch.setattr(sys.modules["toys"], "plain", replace(sys.modules["toys"].plain, data=data))
    with pytest.raises(ManifestError, match="100 examples"):
        engine()


def test_evaluate_is_repeatable_and_changes_nothing(engine):
    one = engine("toys:normed")
    one.perform(Train(20))
    before, training = weights(one), [module.training for module in one.trainer.net.modules()]
    one.perform(Combine("c", A, ((0.5, OWN),)))
    first = one.perform(Evaluate("t", (OWN, A, OWN)))
    again = one.perform(Evaluate("t", (A, OWN)))
    assert first.losses[0] == first.losses[2] == again.losses[1]
    assert first.losses[1] == again.losses[0]
    assert first.distances[1] == pytest.approx(0.5 * float(before.norm()), rel=1e-6)
    assert first.distances[2] == 0.0
    assert torch.equal(weights(one), before)
    assert [module.training for module in one.trainer.net.modules()] == training


def test_evaluate_takes_the_first_examples(engine):
    one = engine()
    assert one.perform(Evaluate("t", (OWN,))).examples == 30
    assert one.perform(Evaluate("t", (OWN,), examples_max=10)).examples == 10
    assert one.perform(Evaluate("t", (OWN,), examples_max=1000)).examples == 30
    assert one.perform(Evaluate("t", ())).losses == ()


def test_combine_is_the_linear_combination(engine):
    one = engine()
    start = weights(one)
    assert one.perform(Combine("c", A, ((1.0, OWN),))) == Combined("c")
    one.perform(Train(10))
    own = weights(one)
    one.perform(Combine("c", B, ((0.25, A), (1.5, OWN), (-0.5, A))))
    torch.testing.assert_close(one.weights.refs.get(B), 1.5 * own - 0.25 * start)
    assert torch.equal(one.weights.refs.get(A), start)
    assert torch.equal(weights(one), own)
    one.perform(Combine("c", A, ((0.5, A), (0.5, A))))
    assert torch.equal(one.weights.refs.get(A), start)
    one.perform(Combine("c", OWN, ((1.0, A),)))
    assert torch.equal(weights(one), start)


def test_a_pair_keeps_its_mean(engine):
    one, other = engine(), engine(seed=1)
    sum_before = weights(one) + weights(other)
    blobs = {each: each.perform(Publish("p")).blob for each in (one, other)}
    for here, there in ((one, other), (other, one)):
        here.blobs.share_from(blobs[there], there.blobs)
        here.perform(Combine("c", A, ((0.5, OWN), (0.5, blobs[there]))))
    for each in (one, other):
        each.perform(Adopt("a", A))
    torch.testing.assert_close(weights(one) + weights(other), sum_before)
    assert torch.equal(weights(one), weights(other))


def test_publish_accept_adopt(engine):
    one, other = engine(), engine(seed=1)
    one.perform(Train(5))
    published = one.perform(Publish("p"))
    assert isinstance(published, Published)
    assert other.blobs.share_from(published.blob, one.blobs)
    other.accept(published.blob)
    assert other.perform(Adopt("a", published.blob)) == Adopted("a")
    assert torch.equal(weights(one), weights(other))
    assert other.perform(Publish("p")).blob == published.blob


def test_publish_is_a_snapshot(engine):
    one = engine()
    start = weights(one)
    job = one.begin(Publish("p"))
    one.perform(Train(5))
    one.perform(Adopt("a", job().blob))
    assert torch.equal(weights(one), start)


def test_bf16_is_smaller_and_close(engine):
    half, full = engine(codec="bf16"), engine()
    published = half.perform(Publish("p"))
    assert published.size_bytes < full.perform(Publish("p")).size_bytes
    half.perform(Combine("c", A, ((1.0, OWN), (-1.0, published.blob))))
    assert 0 < float(half.weights.refs.get(A).norm()) < 2**-8 * float(weights(half).norm())


def test_buffers_and_counters_are_sent(engine):
    one, other = engine("toys:normed"), engine("toys:normed")
    one.perform(Train(20))
    blob = one.perform(Publish("p")).blob
    other.blobs.share_from(blob, one.blobs)
    other.perform(Adopt("a", blob))
    assert torch.equal(other.trainer.net[1].running_mean, one.trainer.net[1].running_mean)
    assert other.trainer.net[1].num_batches_tracked == 20


@pytest.mark.parametrize("ref", [A, MISSING, Ref("../../outside"), Ref("/" * 64)])
def test_effects_on_missing_weights_fail(engine, ref):
    one = engine()
    before = weights(one)
    for effect in (
        Evaluate("x", (OWN, ref)),
        Combine("x", B, ((1.0, ref),)),
        Adopt("x", ref),
        Publish("x", ref),
    ):
        reply = one.perform(effect)
        assert isinstance(reply, LearnFailed)
        assert reply.tag == "x"
    with pytest.raises(WeightsError):
        one.accept(ref)
    assert torch.equal(weights(one), before)


def test_dropped_blobs_are_gone(engine):
    one = engine()
    blob = one.perform(Publish("p")).blob
    one.accept(blob)
    assert one.perform(Drop(blob)) is None
    assert isinstance(one.perform(Adopt("x", blob)), LearnFailed)
    assert one.perform(Drop(blob)) is None


@pytest.mark.parametrize(
    "effect",
    [
        Combine("x", Slot(MISSING), ((1.0, OWN),)),
        Combine("x", A, ()),
        Combine("x", A, ((1.0, OWN),), rule="magic"),
        Combine("x", A, ((1.0, OWN), (1e39, OWN))),
        Combine("x", A, ((math.nan, OWN),)),
        Combine("x", A, ((1.0, OWN),) * (limits.TERMS_MAX + 1)),
    ],
)
def test_invalid_combinations_fail(engine, effect):
    assert isinstance(engine().perform(effect), LearnFailed)


def test_slots_are_bounded(engine):
    one = engine()
    for number in range(limits.SLOTS_MAX):
        assert one.perform(Combine("c", Slot(Ref(f"s{number}")), ((1.0, OWN),))) == Combined("c")
    assert isinstance(one.perform(Combine("c", A, ((1.0, OWN),))), LearnFailed)
    assert one.perform(Combine("c", Slot(Ref("s0")), ((2.0, OWN),))) == Combined("c")


def test_diverged_weights_are_not_published_but_can_be_replaced(engine):
    one = engine(task_config={"lr": 3e38})
    start = one.perform(Publish("p")).blob
    one.perform(Train(20))
    assert isinstance(one.perform(Publish("p")), LearnFailed)
    one.accept(start)
    assert one.perform(Adopt("a", start, lr_scale=1e-40)) == Adopted("a")


def test_decoded_blobs_are_bounded(engine, monkeypatch):
    one = engine()
    blobs = []
    for _ in range(4):
        one.perform(Train(1))
        blobs.append(one.perform(Publish("p")).blob)
    monkeypatch.setattr("p2ptrain.trainer.weights.store.CACHE_BYTES_MAX", 2 * 67 * 4)
    for blob in blobs:
        one.accept(blob)
    for blob in blobs:
        one.blobs.drop(blob)  # now only the cache has them
    assert [one.perform(Adopt("a", blob)) == Adopted("a") for blob in blobs] == [False, False, True, True]
    monkeypatch.setattr("p2ptrain.trainer.weights.store.CACHE_BYTES_MAX", 1)
    assert [one.perform(Adopt("a", blobs[at])) == Adopted("a") for at in (2, 2, 3)] == [True, True, False]


def test_checkpoint_without_a_disk(engine):
    assert isinstance(engine().perform(Checkpoint(b"")), Saved)


def test_blobs_are_whole_files_named_by_their_id(engine, tmp_path):
    (tmp_path / "77.trainer-part").write_bytes(b"left over")
    on_disk, in_memory = engine(blobs=FolderBlobs(tmp_path)), engine()
    published = on_disk.perform(Publish("p"))
    assert published == in_memory.perform(Publish("p"))
    assert [path.name for path in tmp_path.iterdir()] == [published.blob]
    content = (tmp_path / published.blob).read_bytes()
    assert len(content) == published.size_bytes
    assert hash_blob(content) == published.blob
    on_disk.accept(published.blob)
    on_disk.perform(Drop(published.blob))
    assert not list(tmp_path.iterdir())
    (tmp_path / MISSING).write_bytes(b"")
    with pytest.raises(WeightsError, match="not here"):
        on_disk.accept(MISSING)


def test_a_written_blob_reports_its_chunk_digests(tmp_path):
    chunks, reports = [bytes(limits.BLOB_CHUNK_BYTES), b"rest"], []
    blob, size_bytes = FolderBlobs(tmp_path, reports.append).put(chunks)
    assert blob == hash_blob(b"".join(chunks))
    (report,) = reports
    assert (report.blob, report.size_bytes) == (blob, size_bytes)
    assert report.digests == b"".join(map(chunk_digest, chunks))


def test_taking_a_missing_blob_fails():
    assert not MemoryBlobs().share_from(MISSING, MemoryBlobs())


def test_devices(engine):
    with pytest.raises(ConfigError, match="not a device"):
        engine(device="quantum")
    with pytest.raises(ConfigError, match=r"cuda:7.*cpu"):
        engine(device="cuda:7")
    assert engine(device="cpu").device.type == "cpu"
    assert engine().perform(Fresh(1)) == Adopted("fresh")


def test_random_weights_are_drawn_into_a_slot_and_nothing_else_changes(engine):
    plain, drawing, other = engine("toys:normed"), engine("toys:normed"), engine("toys:normed")
    for one in (plain, drawing):
        one.perform(Train(10))
    assert drawing.perform(Fresh(7, out=A)) == Combined("fresh")
    for one in (plain, drawing):
        one.perform(Train(10))
    assert torch.equal(plain.trainer.vector.flat, drawing.trainer.vector.flat)
    other.perform(Fresh(7))
    assert torch.equal(drawing.weights.refs.get(A), other.trainer.vector.flat)


def test_constant_initial_values_cancel_out(engine):
    """The noise that `restart` adds leaves the gains and variances of normalisation unchanged."""
    one = engine("toys:normed")
    one.perform(Train(5))
    before = one.trainer.vector.flat.clone()
    one.perform(Fresh(1, out=A))
    one.perform(Fresh(2, out=B))
    fixed = one.weights.refs.get(A) == one.weights.refs.get(B)
    one.perform(Combine("point", A, ((1.0, OWN), (0.3, A), (-0.3, B))))
    one.perform(Adopt("adopt", A, OptimizerState.RESET))
    moved = one.trainer.vector.flat - before
    assert 0 < int(fixed.sum()) < len(fixed)
    assert float(moved[fixed].abs().max()) < 1e-6
    assert float(moved[~fixed].abs().min()) > 0


def test_a_paired_difference_has_a_smaller_error(engine):
    one = engine()
    one.perform(Train(50))
    one.perform(Combine("c", A, ((0.98, OWN),)))
    reply = one.perform(Evaluate("t", (OWN, A), Split.TEST))
    inputs, classes = one.splits.test.take(slice(None))
    losses = []
    for scale in (1.0, 0.98):
        with torch.no_grad():
            one.trainer.vector.flat.mul_(scale)
            scores = one.trainer.net.eval()(inputs)
        losses.append(torch.nn.functional.cross_entropy(scores, classes, reduction="none"))
    expected = float((losses[1] - losses[0]).std() / 50**0.5)
    assert reply.differences[0] == 0.0
    assert reply.differences[1] == pytest.approx(expected, rel=1e-3)
    assert reply.differences[1] < 0.5 * min(reply.errors)


def test_a_single_loss_has_no_paired_error(engine):
    one = engine("toys:normed")  # its loss is for the whole batch
    reply = one.perform(Evaluate("t", (OWN, OWN), examples_max=3))
    assert all(map(math.isnan, reply.differences))


def test_a_custom_loop_draws_into_a_slot_without_changing():
    drawing, other = LoopRig(), LoopRig()
    before = drawing.flat.clone()
    assert drawing.perform(Fresh(7, out=A)) == Combined("fresh")
    assert torch.equal(drawing.flat, before)
    other.perform(Fresh(7))
    drawing.perform(Adopt("t", A))
    assert torch.equal(drawing.flat, other.flat)
