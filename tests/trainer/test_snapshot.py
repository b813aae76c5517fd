"""Snapshots in parts, and a server's copy of the shared weights."""

import hashlib
import tracemalloc

import numpy as np
import pytest

from lab.trainer.helpers import normal
from p2ptrain.daemon.training.kept_weights import INDEX, KeptWeights
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import LearnFailed
from p2ptrain.protocol.shared_effects import (
    WHOLE,
    Aggregate,
    Apply,
    Discard,
    LocalChange,
    OpenShared,
    WriteSnapshot,
)
from p2ptrain.trainer.diloco import rule, snapshot
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.pieces import FolderPieces
from p2ptrain.trainer.diloco.weights import SharedWeights


def fragment(count, scale=1.0):
    return snapshot.Fragment(
        np.float32(scale) * normal(count), rule.to_bfloat16(np.float32(scale) * normal(count, 1))
    )


def part(one):
    return b"".join(snapshot.write(one))


@pytest.mark.parametrize("count", [1, 7, 256, 257, 5000])
@pytest.mark.parametrize("scale", [0.0, 1e-40, 1e-28, 0.02, 1e6])
def test_a_part_gives_back_the_same_bits_and_is_small_after_a_keyframe(count, scale):
    exact = fragment(count, scale)
    for one in (exact, small := snapshot.rounded(exact)):
        back = snapshot.read(part(one))
        assert back.weights.tobytes() == one.weights.tobytes()
        assert (rule.from_bfloat16(back.velocity) == rule.from_bfloat16(one.velocity)).all()
    assert len(part(small)) <= 1.54 * count + 26


def test_rounding_changes_little_and_has_the_same_bits_everywhere():
    exact = fragment(10_000)
    assert rule.norm(snapshot.rounded(exact).weights - exact.weights) < 0.004 * rule.norm(exact.weights)
    values = np.frombuffer(hashlib.shake_128(b"p2ptrain").digest(2000), "<i2") / np.float32(77_777)
    small = snapshot.rounded(snapshot.Fragment(values, rule.to_bfloat16(values)))
    assert hashlib.sha256(part(small)).hexdigest()[:16] == "4821adef04ce9b3c"


def test_damaged_parts_are_refused_or_give_finite_values():
    rng, refused = np.random.default_rng(1), 0
    for _ in range(600):
        one = fragment(int(rng.integers(1, 20)))
        data = bytearray(part(snapshot.rounded(one) if rng.random() < 0.5 else one))
        for at in rng.integers(len(data), size=2):
            data[at] = rng.choice([0, 1, 2, 127, 255])
        try:
            assert np.isfinite(
                snapshot.read(bytes(data[: rng.choice([None, None, None, 3, -1])])).weights
            ).all()
        except WeightsError:
            refused += 1
    assert 200 < refused < 580


def test_laptops_do_not_cut_a_cards_update_down():
    card, laptops = 3 * normal(4096), [normal(4096, seed) for seed in range(1, 5)]
    shares = [
        rule.dot(rule.robust_mean([card, *laptops], [512, *[32] * 4], planned)[0], card)
        / rule.dot(card, card)
        for planned in (512, 0)
    ]
    assert shares == pytest.approx([0.8, 0.25], abs=0.02)


class Pair:
    """A trainer's shared weights and a server's copy, over one folder of pieces."""

    samples = 0

    def __init__(self, folder, memory_bytes, values=10_001, fragments=4):
        self.values, self.layout, self.round = values, Fragments(values, fragments), 0
        self.folder, self.memory_bytes, self.pieces = folder, memory_bytes, FolderPieces(folder)
        self.trainer = SharedWeights(self, self.pieces)
        self.do(OpenShared("", fragments, is_keyframe=True))
        self.restart()
        self.kept.open(OpenShared("", fragments, label=b"0", snapshot_parts=self.parts()))

    def read(self, fragments, at):
        return normal(fragments.size(at), at)

    def write(self, *_, adds):
        pass

    def do(self, effect):
        return self.trainer.begin(effect)()

    def restart(self):
        self.kept = KeptWeights(self.folder, self.folder / "kept", self.memory_bytes)
        return self.kept.open(OpenShared("", self.layout.count, label=b"none")).label

    def parts(self):
        return tuple(self.do(WriteSnapshot("", at)).pieces[0].blob for at in range(self.layout.count))

    def agree(self):
        return (
            tuple(self.kept.write_part("", at).pieces[0].blob for at in range(self.layout.count))
            == self.parts()
        )

    def next(self, **how):
        self.round += 1
        at, span = self.round % self.layout.count, (self.round % 3 * 1000, WHOLE)
        where = self.layout.slice(at, span)
        blob = self.pieces.put([rule.encode(0.01 * normal(where.stop - where.start, self.round))]).blob
        return Apply("", at, ((span, blob),), 1.3, 0.6, LocalChange.TAKEN, b"%d" % self.round, **how)

    def step(self, **how):
        effect = self.next(**how)
        digests = self.do(effect).digest, self.kept.apply(effect).digest
        self.kept.discard(Discard((effect.means[0][1],)))
        return digests


@pytest.mark.parametrize("memory_bytes", [0, 35_000, 10**6])
def test_a_server_has_a_trainers_bits_with_any_memory_and_across_restarts(tmp_path, memory_bytes):
    pair = Pair(tmp_path, memory_bytes)
    for number in range(1, 200):
        own, kept = pair.step(is_keyframe=number == 30)
        assert kept == own or (kept == b"" and number != 30 and memory_bytes < 10**6)
        if number % 45 == 0:
            pair.kept.save()
            assert pair.restart() == b"%d" % number
    pair.kept.save()
    assert sum(file.stat().st_size for file in (tmp_path / "kept").glob("*/*")) < 20 * pair.values
    assert pair.agree()


def test_a_server_recomputes_a_mean_without_the_visitors_that_its_aggregator_left_out(tmp_path):
    pair = Pair(tmp_path, 10**6)
    count = pair.layout.size(0)
    updates = [sign * normal(count) + normal(count, seed) for seed, sign in enumerate((1, 1, -1, -1, -1), 1)]
    parts = tuple((1, pair.pieces.put([rule.encode(one)]).blob) for one in updates)
    effect = Aggregate("", 0, (0, WHOLE), parts, unproven=(2, 3, 4))
    mean = pair.do(effect)
    assert mean.used == (0, 1)
    assert pair.kept.recompute(effect, mean.pieces[0].blob).has_passed
    assert not pair.kept.recompute(effect, parts[2][1]).has_passed


def test_a_server_undoes_records_and_a_power_cut_leaves_its_last_checkpoint(tmp_path):
    pair = Pair(tmp_path, 10**6)
    pair.step(is_keyframe=True)
    pair.kept.apply(pair.next())
    pair.kept.save()
    pair.kept.apply(pair.next(is_keyframe=True))
    assert pair.restart() == b"2"
    assert pair.kept.open(OpenShared("", 4, rewinds=True)).label == b"1"
    assert pair.agree()


def test_a_full_disk_leaves_a_servers_weights_as_they_were(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    pair = Pair(tmp_path, 10**6)
    effect = pair.next(is_keyframe=True)
    with monkeypatch.context() as patch:
        patch.setattr("pathlib.Path.write_bytes", full)
        with pytest.raises(WeightsError, match="No space"):
            pair.kept.apply(effect)
    assert pair.kept.open(OpenShared("", 4)).label == b"0"
    assert pair.agree()


@pytest.mark.parametrize("pattern", [INDEX, "*/*"])
def test_a_server_with_a_damaged_file_starts_without_weights(tmp_path, pattern):
    pair = Pair(tmp_path, 0)
    pair.kept.save()
    next((tmp_path / "kept").glob(pattern)).write_bytes(b"\xc1")
    assert pair.restart() == b"none"


def test_a_server_needs_memory_for_only_a_few_fragments(tmp_path):
    pair = Pair(tmp_path, 0, values=2_000_000, fragments=32)
    effects = [pair.next(is_keyframe=at == 39) for at in range(40)]
    tracemalloc.start()
    try:
        for effect in effects:
            pair.kept.apply(effect)
        assert tracemalloc.get_traced_memory()[1] < 1.5 * pair.values
    finally:
        tracemalloc.stop()


def test_parts_of_another_model_are_refused(tmp_path):
    pair = Pair(tmp_path, 0)
    parts = pair.parts()[::-1]
    effect = OpenShared("", 4, True, parts[0], snapshot_parts=parts)
    assert isinstance(pair.do(effect), LearnFailed)
    with pytest.raises(WeightsError):
        pair.kept.open(effect)
