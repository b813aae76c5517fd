"""What an existing training script expects of `attach`, one expectation per test."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from lab.daemon.helpers import until
from p2ptrain import attach

pytestmark = pytest.mark.thorough  # test_fine_tuning.py covers the same with fewer daemons

X, LABELS = torch.eye(8), torch.arange(8) % 2


def attached(net, home, **given):
    return attach(net, home=home.home, **{"swarm": "t", "held_out": (X, LABELS), **given})


def test_a_frozen_base_is_not_copied_into_checkpoints(home):
    net = nn.Linear(8, 2)
    net.base = nn.Embedding(100_000, 8).requires_grad_(False)
    with attached(net, home) as swarm:
        swarm.step()
    assert 0 < sum(one.stat().st_size for one in home.folder.checkpoint.iterdir()) < 10**6


def test_the_founders_weights_are_kept(home):
    net = nn.Linear(8, 2)
    before = net.weight.clone()
    with attached(net, home):
        assert torch.equal(net.weight, before)


def test_weights_drawn_from_another_seed_give_way_to_the_founders(homes):
    a, b, ours, theirs = homes("a"), homes("b"), nn.Linear(8, 2), nn.Linear(8, 2)
    before = ours.weight.clone()
    with attached(ours, a), attached(theirs, b, swarm="", invite=a.invite()):
        assert torch.equal(theirs.weight, before)


def test_a_member_that_trained_alone_claims_no_agreement(home):
    with attached(nn.Linear(8, 2), home, steps=1) as swarm:
        swarm.step()
        assert not swarm.finish()


def test_a_finished_run_is_not_trained_again(home):
    with attached(nn.Linear(8, 2), home, steps=1) as swarm:
        swarm.step()
        swarm.finish()
    with attached(nn.Linear(8, 2), home) as swarm, pytest.raises(Exception, match="has finished"):
        swarm.step()


def test_validation_data_may_be_a_dict(home):
    with attached(nn.Linear(8, 2), home, held_out={"input": X, "label": LABELS}, steps=1) as swarm:
        swarm.step()
        swarm.finish()
        assert until(lambda: home.now().node.loss, "it is not evaluated") > 0


def test_the_result_can_be_exported(home, tmp_path):
    with attached(net := nn.Linear(8, 2), home) as swarm:
        swarm.step()
    outcome = home.call("export", "-o", file := tmp_path / "w.safetensors")
    assert outcome.code == 0, outcome.err
    assert torch.equal(load_file(file)["weight"], net.weight)
