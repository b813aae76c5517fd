"""`export` on a computer that is behind the swarm, with real daemons."""

import json

import pytest
from safetensors.torch import load_file

from p2ptrain.daemon.kept import result_exchange
from p2ptrain.home import result

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

DILOCO = "--strategy", "diloco", "--strategy-set", "fragments=4"


def exported(home, file, *flags):
    outcome = home.call("export", "-o", file, *flags)
    assert outcome.code == 0, outcome.err
    return load_file(file), json.loads(file.with_suffix(".json").read_text()), outcome.err


def are_equal(one, other):
    return all(one[name].equal(other[name]) for name in one)


def left_behind(homes, *settings, server=None):
    """Return a founder that has stopped early, and a member that has been paused so far."""
    founder, member = homes("founder"), homes("member")
    founder.found(*settings)
    founder.start_paused()
    if server:
        assert server.join(founder.invite("--role", "issuer")).code == 0
        server.start("bootstrap")
    assert member.join(founder.invite()).code == 0
    member.start_paused()
    others = 2 if server else 1
    member.until(lambda status: sum(one.connected for one in status.node.peers) == others, "they do not meet")
    assert founder.call("resume").code == 0
    founder.until(lambda status: status.node.step > 5, "it does not train")
    assert founder.call("stop").code == 0
    return founder, member


def fetched(home):
    return result.accepted(home.folder, result.read(home.folder).result, 0)


def test_a_stopped_founder_exports_the_best_weights_of_a_member_that_has_ended(homes, tmp_path, monkeypatch):
    founder, member = left_behind(homes, "--steps", "300")
    own = exported(founder, tmp_path / "own.safetensors", "--last")[0]
    assert member.call("resume").code == 0
    member.until(lambda _: member.finished, "it does not finish")
    theirs = result.read(member.folder).result.settled_offer

    with monkeypatch.context() as patch:
        patch.setattr(result_exchange, "ANSWER_S", 0.0)
        patch.setattr(result_exchange.ResultExchange, "_ask", _no_answer)
        weights, _, said = exported(founder, tmp_path / "old.safetensors")
    assert are_equal(weights, own)
    assert "no other member has answered; these weights are from 20" in said

    with monkeypatch.context() as patch:
        patch.setattr("p2ptrain.operations.results.choosing._load_fetched", _load_nonsense)
        weights, _, said = exported(founder, tmp_path / "refused.safetensors")
    assert are_equal(weights, own)
    assert "the newer weights of" in said

    weights, _, said = exported(founder, tmp_path / "new.safetensors")
    assert fetched(founder).loss == pytest.approx(theirs.loss, rel=0.02)
    assert fetched(founder).held.parts[0].blob == theirs.blob
    assert not are_equal(weights, own)
    assert "behind" not in said

    assert member.call("stop").code == 0
    assert are_equal(exported(founder, tmp_path / "again.safetensors")[0], weights)


async def _no_answer(*_):
    return None


def _load_nonsense(model, *_):
    model.vector.load(model.vector.flat + 100)


@pytest.mark.thorough
def test_a_stopped_founder_exports_the_model_of_the_server(homes, tmp_path):
    server = homes("server")
    founder, member = left_behind(homes, *DILOCO, "--steps", "100000", server=server)
    own = exported(founder, tmp_path / "own.safetensors", "--last")[0]
    assert member.call("resume").code == 0
    member.until(lambda status: status.node.step > 400 and status.node.is_current, "it does not train")
    assert member.call("stop").code == 0
    weights, _, said = exported(founder, tmp_path / "new.safetensors")
    assert "behind" not in said
    assert not are_equal(weights, own)
    assert fetched(founder).source == server.name
