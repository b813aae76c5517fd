"""A trainer tells whether an update came from the examples that its author claims."""

from threading import Event
from time import sleep

import pytest
import torch
from msgspec.structs import replace

from lab.own_files import own_cache  # noqa: F401
from lab.trainer.helpers import InspectedEngine, weights
from p2ptrain.data.batches.datasets import ShardedData
from p2ptrain.data.storage import supply
from p2ptrain.membership.credit.passing import EXPECTED
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.inputs import LearnFailed
from p2ptrain.protocol.shared_effects import WHOLE, Encode, OpenShared
from p2ptrain.protocol.spot_check import Claim, SpotCheck
from p2ptrain.tasks import text
from p2ptrain.trainer.data.assigned import Wanted
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.diloco.pieces import MemoryPieces
from p2ptrain.trainer.diloco.weights import SharedWeights
from p2ptrain.trainer.process import shard_link
from p2ptrain.trainer.process.messages import Setup
from tests.tasks.sharing import (
    share,
    small_shards,  # noqa: F401
)
from tests.trainer.fake_gpu import Gpu, plugged_in

ALL = (0, WHOLE)


@pytest.fixture
def words(tmp_path):
    letters = torch.randint(97, 123, (12_000, 5), generator=torch.Generator().manual_seed(0))
    (tmp_path / "a.txt").write_bytes(b" ".join(map(bytes, letters.tolist())))
    return {
        "task": "text",
        "task_config": share(text, tmp_path / "a.txt", size="140k", context=32, batch_size=2),
    }


def members(count, **setup):
    """Return engines that see each other's pieces."""
    pieces = MemoryPieces({})
    return [
        InspectedEngine(
            Setup(slot=slot, costs=False, **setup), share=lambda local, _: SharedWeights(local, pieces)
        )
        for slot in range(count)
    ]


def claim_of(member, slot, request=Train(4)):  # noqa: B008 - frozen
    member.perform(OpenShared("", 1))
    samples = member.perform(request).samples
    return Claim(b"", 0, samples, (member.perform(Encode("", 0, (ALL,))).pieces[0].blob,), slot)


def check(*claims):
    return SpotCheck("", 1, 1, ((0, ALL),), claims, 8)


def test_only_the_claimed_examples_score_and_the_judge_trains_on_unchanged(words):
    (judge, worker), (twin,) = members(2, **words), members(1, **words)
    honest = claim_of(worker, 1, Train(4, batch=3))
    others = replace(honest, first=40), replace(honest, slot=2), replace(honest, pieces=(None,))
    own, *false = (judge.perform(check(claim)).scores[0] for claim in (honest, *others))
    assert own > 3 > max(false)
    assert judge.perform(check(replace(honest, slot=None))).scores == (None,)
    for one in (judge, twin):
        one.perform(Train(2))
    assert torch.equal(weights(judge), weights(twin))


def test_many_examples_give_one_mean_and_embeddings_count_for_nothing(words):
    judge, worker = members(2, **words)
    honest = claim_of(worker, 1, Train(4, batch=3))
    spec = worker.trainer.vector.spec
    update = torch.from_numpy(rule.decode(worker.shared.read_piece(honest.pieces[0]), spec.trainable))
    tables = [one for one in spec.entries if "embed" in one.name]
    forged = torch.zeros_like(update)
    for one in tables:
        one.view(forged).copy_(one.view(update))
    piece = worker.shared._pieces.put([rule.encode(forged.numpy())])

    def scores(claim):
        return judge.perform(replace(check(claim), examples=12, controls=24)).scores[0]

    assert tables
    assert scores(honest) > 2 * EXPECTED > 2 * abs(scores(replace(honest, pieces=(piece.blob,))))


@pytest.mark.parametrize("parts", [1, 3])
def test_a_judge_finds_what_another_slot_takes_from_common_data(parts):
    judge, worker = members(2, task="digits", parts=parts)
    taken, take = [], worker.splits.training.take
    worker.splits.training.take = lambda positions: taken.append(take(positions)) or taken[-1]
    worker.perform(Train(3, batch=5))
    (found,) = judge.trainer.assigned.find([Wanted(1, 12)]).batches
    assert torch.equal(found[0][0], taken[2][0][2])


def test_a_gpu_gives_the_same_score():
    def scores():
        judge, worker = members(2, task="digits", task_config={"dropout": 0.0})
        return judge.perform(check(claim_of(worker, 1))).scores

    expected = scores()
    with plugged_in(Gpu()):
        assert scores() == pytest.approx(expected, abs=0.01)


def test_data_that_is_dealt_anew_cannot_be_checked():
    (judge,) = members(1, task="digits", parts=2, formation="dynamic")
    assert not judge.ready().can_check
    assert isinstance(judge.perform(check(claim_of(judge, 0))), LearnFailed)


def test_a_download_blocks_nothing_and_a_missing_shard_gives_no_score(words, monkeypatch):
    judge, worker = members(2, **words)
    effect, ended = check(claim_of(worker, 1)), Event()

    def unavailable(*_):
        ended.wait(10)
        raise supply.UnavailableError("nobody has it")

    judge.perform(Train(1))
    monkeypatch.setattr(shard_link, "daemon", object())
    monkeypatch.setattr(ShardedData, "open", unavailable)
    assert judge.perform(effect).is_waiting
    ended.set()
    while (reply := judge.perform(effect)).is_waiting:
        sleep(0.001)
    assert reply.scores == (None,)
