"""The rule of `diloco`, and the shared weights that apply it."""

import hashlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from msgspec.structs import replace

from lab.trainer.helpers import normal
from p2ptrain.protocol import effects, shared_effects
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import LearnFailed
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.shared_effects import WHOLE, Aggregate, Apply, Encode, OpenShared
from p2ptrain.protocol.types import OWN
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.trainer.diloco import means, rule
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.diloco.pieces import FolderPieces, sweep

ALL = (0, WHOLE)


def honest(members, count=4096):
    """Updates that share a direction, under noise of twice its length."""
    return [0.5 * normal(count, 99) + normal(count, seed) for seed in range(members)]


# -- the codec ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [0, 1, 7, 8, 2047, 2048, 2049, 5000])
def test_two_bits_keep_signs_and_most_of_the_length(count):
    values = normal(count) * np.linspace(1e-6, 1e-3, count, dtype=np.float32)
    data = rule.encode(values)
    decoded = rule.decode(data, count)
    assert len(data) <= count / 4 * 1.008 + 6
    assert (np.sign(decoded) == np.sign(values)).all()
    assert rule.norm(decoded - values) <= 0.6 * rule.norm(values)


def test_two_bits_are_nearly_the_best_code_for_normal_values():
    values = normal(100_000)
    error = rule.norm(rule.decode(rule.encode(values), len(values)) - values) / rule.norm(values)
    assert 0.343 < error < 0.36  # the Lloyd-Max quantiser reaches 0.343


def test_any_bytes_are_refused_or_give_finite_values():
    rng, refused = np.random.default_rng(1), 0
    for _ in range(300):
        count = int(rng.integers(1, 40))
        size = len(rule.encode(normal(count))) + int(rng.choice([0, 0, 0, -1, 1]))
        try:
            assert np.isfinite(rule.norm(rule.decode(rng.bytes(size), count)))
        except WeightsError:
            refused += 1
    assert 100 < refused < 290


def test_the_outer_step_has_the_same_bits_everywhere():
    """Members on other computers and versions of numpy must reach this hash too."""
    data = b"\x80\x3a\x20\x3b" + hashlib.shake_128(b"p2ptrain").digest(250)
    velocity, shared = np.zeros(1000, np.float32), np.arange(1000, dtype=np.float32) / np.float32(999)
    for momentum in (0.4, 0.7, 0.75):
        shared += rule.outer_step(velocity, rule.decode(data, 1000), 1.35, momentum)
    assert hashlib.sha256(shared.tobytes()).hexdigest()[:16] == "843ca022ddd7f644"


def test_the_outer_step_is_nesterov_momentum():
    weights = torch.zeros(100, requires_grad=True)
    optimizer = torch.optim.SGD([weights], lr=1.3, momentum=0.7, nesterov=True)
    shared, velocity = np.zeros(100, np.float32), np.zeros(100, np.float32)
    for seed in range(5):
        weights.grad = torch.from_numpy(-normal(100, seed))
        optimizer.step()
        shared += rule.outer_step(velocity, normal(100, seed), 1.3, 0.7)
    assert shared == pytest.approx(weights.detach().numpy(), abs=1e-4)


# -- the mean ----------------------------------------------------------------------------------------


def test_honest_updates_are_weighted_by_their_examples():
    updates, examples = honest(4), [8, 4, 2, 2]
    mean, used = rule.robust_mean(updates, examples)
    assert all(used)
    assert mean == pytest.approx(np.average(updates, 0, examples), abs=1e-5)


@pytest.mark.parametrize(
    "lie",
    [lambda one: -one, lambda one: -1e6 * one, lambda one: 1e3 * normal(len(one), int(abs(one[0]) * 1e4))],
)
def test_two_of_eight_reversed_or_random_updates_are_left_out(lie):
    updates = honest(8)
    mean, used = rule.robust_mean([*updates[:6], *map(lie, updates[6:])], [4] * 6 + [10**9] * 2)
    assert used == [True] * 6 + [False] * 2
    assert mean == pytest.approx(np.mean(updates[:6], 0), abs=1e-5)


def test_a_scaled_update_is_bounded_by_the_median_norm():
    updates = honest(8)
    mean, _ = rule.robust_mean([*updates[:7], 100 * updates[7]], [1] * 8)
    assert rule.norm(mean - np.mean(updates, 0)) < 0.07 * rule.norm(updates[7])


def test_a_claim_of_many_examples_counts_for_four_times_the_median():
    updates = honest(4)
    mean, _ = rule.robust_mean(updates, [1, 1, 1, 10**6])
    assert mean == pytest.approx(np.average(updates, 0, [1, 1, 1, 4]), abs=1e-5)


def test_unrelated_updates_are_all_used():
    assert all(rule.robust_mean([normal(4096, seed) for seed in range(8)], [1] * 8)[1])


def test_a_mean_is_proved_wrong_unless_it_encodes_the_contributions():
    pieces = [(4, rule.encode(one)) for one in honest(5)]
    exact = means.mean_of([*pieces, (4, b"rubbish")], 4096)
    assert (exact.used, exact.invalid) == ((0, 1, 2, 3, 4), (5,))
    assert means.encodes(rule.encode(exact.values * np.float32(1 + 1e-6)), exact.values)
    without_one = means.mean_of(pieces[1:], 4096).values
    for wrong in (-exact.values, 1.2 * exact.values, 0 * exact.values, without_one):
        assert not means.encodes(rule.encode(wrong), exact.values)


# -- fragments and pieces ----------------------------------------------------------------------------


@pytest.mark.parametrize(("values", "count"), [(8, 2), (9, 2), (139_584, 16), (2_000_003, 16), (5, 1)])
def test_fragments_cover_every_value_once_and_are_about_equal(values, count):
    fragments, flat = Fragments(values, count), np.arange(values)
    parts = [np.concatenate([view.ravel() for view in fragments.views(flat, at)]) for at in range(count)]
    assert (np.sort(np.concatenate(parts)) == flat).all()
    assert [len(part) for part in parts] == [fragments.size(at) for at in range(count)]
    assert len(parts[-1]) <= 1.25 * len(parts[0])


def test_a_restart_keeps_only_the_pieces_that_are_whole(tmp_path):
    pieces = FolderPieces(tmp_path)
    good, torn = (pieces.put([b"one", name]).blob for name in (b"good", b"torn"))
    (tmp_path / "pieces" / torn).write_bytes(b"one")
    assert sweep(FolderPieces(tmp_path)) == (good,)
    assert (pieces.names(), pieces.read(good)) == ([good], b"onegood")


# -- a real model ------------------------------------------------------------------------------------


def learner(number=0):
    one = TorchLearner(Manifest(name="t", task="digits", strategy="diloco"), number)
    one.ready()
    one.perform(OpenShared("", 2))
    return one


def local(one):
    return one.contribution(OWN, ()).numpy()


def exchange(members, fragment, momentum=0.5, is_last=False):
    pieces = [one.perform(Encode("", fragment, (ALL,))).pieces[0].blob for one in members]
    for one in members:
        members[0].pieces |= one.pieces
    mean = (
        members[0].perform(Aggregate("", fragment, ALL, tuple((1, blob) for blob in pieces))).pieces[0].blob
    )
    for one in members:
        one.pieces[mean] = members[0].pieces[mean]
    return Apply(
        "", fragment, ((ALL, mean),), 1.0, momentum, shared_effects.LocalChange.SENT, b"label", is_last
    )


def test_members_end_with_the_same_shared_weights_and_keep_the_steps_taken_meanwhile():
    members = [learner(0), learner(1)]
    for one in members:
        one.perform(Train(5))
    apply, sent = exchange(members, 0), local(members[1])
    members[1].perform(Train(3))
    meanwhile = local(members[1]) - sent
    idle = learner(1)
    idle.perform(Train(5))
    idle.perform(Encode("", 0, (ALL,)))
    idle.pieces |= members[0].pieces
    assert len({one.perform(apply).digest for one in (*members, idle)}) == 1
    assert not np.allclose(local(idle), sent)
    assert local(members[1]) - local(idle) == pytest.approx(meanwhile, abs=1e-6)


def test_a_pair_loses_nothing_to_the_two_bits_of_its_mean():
    members = [learner(0), learner(1)]
    for one in members:
        one.perform(Train(5))
    before, apply = [local(one) for one in members], exchange(members, 0, 0.0)
    for one in members:
        one.perform(apply)
    assert not np.allclose(local(members[0]), before[0])
    assert sum(map(local, members)) == pytest.approx(sum(before), abs=1e-6)


def test_a_slice_without_a_mean_moves_by_its_momentum():
    one, half, seen = learner(), (0, WHOLE // 2), []
    one.perform(Train(5))
    whole = exchange([one], 0)
    mean = one.perform(Encode("", 0, (half, (WHOLE // 2, WHOLE)))).pieces[0].blob
    for apply in (replace(whole, means=()), whole, replace(whole, means=((half, mean),))):
        one.perform(apply)
        one.perform(shared_effects.ReadShared("", "copy"))
        views = Fragments(2410, 2).views(one.contribution("copy", ()).numpy(), 0)
        seen.append(np.concatenate([view.ravel() for view in views])[-500:])
    first, second = np.diff(seen, axis=0)
    assert first.any()
    assert second == pytest.approx(first * 0.5**2 / 1.5, rel=0.02, abs=1e-7)


def test_what_two_bits_drop_is_sent_later():
    one = learner()
    one.perform(Train(30))
    trained, errors = local(one), []
    for _ in range(7):
        for fragment in (0, 1):
            one.perform(exchange([one], fragment, 0.0))
        one.perform(shared_effects.ReadShared("", "copy"))
        errors.append(rule.norm(one.contribution("copy", ()).numpy() - trained))
    assert local(one) == pytest.approx(trained, abs=2e-3)  # alone, rounds do not disturb training
    assert errors[-1] < 0.05 * errors[0]


def test_a_snapshot_and_a_checkpoint_continue_with_the_same_bits():
    first, second = learner(0), learner(1)
    first.perform(Train(5))
    first.perform(exchange([first], 0))
    snapshot = first.perform(shared_effects.WriteSnapshot("")).pieces[0].blob
    second.pieces |= first.pieces
    opened = second.perform(OpenShared("", 2, snapshot=snapshot, label=b"label"))
    second.perform(effects.Checkpoint(b""))
    second.ready()
    assert second.perform(OpenShared("", 2)) == opened
    apply = exchange([first], 0)
    second.pieces |= first.pieces
    assert second.perform(apply) == first.perform(apply)


@pytest.mark.parametrize("data", [b"", b"\0" * 100, b"\xff" * 4 * 2410])
def test_a_snapshot_that_does_not_fit_changes_nothing(data):
    one = learner()
    before, one.pieces["0" * 64] = local(one), data
    assert len(before) == 2410
    assert isinstance(one.perform(OpenShared("", 2, snapshot="0" * 64)), LearnFailed)
    assert (local(one) == before).all()


def test_jobs_take_effect_in_order_whichever_thread_runs_them():
    one, other = learner(), learner()
    for member in (one, other):
        member.perform(Train(5))
    apply = exchange([one], 0)
    assert exchange([other], 0) == apply
    expected = [
        other.perform(effect) for effect in (apply, shared_effects.WriteSnapshot(""), Encode("", 0, (ALL,)))
    ]
    jobs = [
        one._engine.begin(effect)
        for effect in (apply, shared_effects.WriteSnapshot(""), Encode("", 0, (ALL,)))
    ]
    with ThreadPoolExecutor(3) as threads:
        assert list(threads.map(lambda job: job(), jobs[::-1]))[::-1] == expected


def test_a_checkpoint_and_a_rewind_undo_the_last_rounds_unless_the_run_has_ended():
    one = learner()
    digests = []
    for round_ in range(5):
        one.perform(Train(2))
        digests.append(one.perform(exchange([one], round_ % 2)).digest)
    one.perform(effects.Checkpoint(b""))
    assert one.perform(OpenShared("", 2, rewinds=True)).digest == digests[2]  # one cycle at most
    one.ready()
    assert one.perform(OpenShared("", 2)).digest == digests[2]
    last = one.perform(exchange([one], 1, is_last=True)).digest
    one.perform(effects.Checkpoint(b""))
    one.ready()
    assert one.perform(OpenShared("", 2)).digest == last
