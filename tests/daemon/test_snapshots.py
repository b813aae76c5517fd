"""Dated snapshots with real daemons: the founder lists, exports and restores what its server keeps."""

import json

import pytest
from safetensors.torch import load_file

from lab.daemon.helpers import until
from p2ptrain.home import snapshots
from p2ptrain.home.swarms import free_port
from tests.page.helpers import fetch

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")

DILOCO = "--strategy", "diloco", "--strategy-set", "fragments=4", "--steps", "100000"


@pytest.fixture(autouse=True)
def frequent_snapshots(shorten):
    shorten("coordination.wear.SNAPSHOTS_APART_MIN_S", 3.0)


def listed(home):
    return home.call("swarm", "snapshots", "--json").json


def until_kept(home, count):
    """Wait for snapshots that can be restored. Those from before the server came are listed too."""

    def restorable():
        return [one for one in listed(home)["snapshots"] if not one["is_only_here"]]

    return until(lambda: len(kept := restorable()) >= count and kept, "too few are kept")


def exported(home, snapshot, file):
    outcome = home.call("export", "--snapshot", snapshot["id"], "-o", file)
    assert outcome.code == 0, outcome.err
    return load_file(file), json.loads(file.with_suffix(".json").read_text())


def test_the_founder_exports_and_restores_a_snapshot_of_the_server(homes, tmp_path):
    founder, server, port = homes("founder"), homes("server"), free_port()
    founder.found(*DILOCO)
    founder.start()
    assert founder.call("publish", "--page", f"http://127.0.0.1:{port}", "--yes").code == 0
    server.join(founder.invite("--role", "issuer"))
    server.start("bootstrap", "--page", "--page-port", str(port))
    # Until the server has taken over, the founder restores snapshots of its own.
    until(lambda: snapshots.read(founder.folder).archiver == server.folder.identity().peer, "it keeps none")
    first, *_, last = until_kept(founder, 2)
    assert first["examples"] < last["examples"]

    early, card = exported(founder, first, tmp_path / "early.safetensors")
    late, _ = exported(founder, last, tmp_path / "late.safetensors")
    assert any(not early[name].equal(late[name]) for name in early)
    assert first["id"] in json.dumps(card)

    assert "swarm snapshots" in founder.call("swarm", "restore", "nonsense", "--yes").err
    assert server.call("swarm", "restore", first["id"], "--yes").code != 0
    assert f"restored {first['id']}" in "".join(founder.call("swarm", "restore", first["id"], "--yes")[1:])
    after = listed(founder)
    assert [one["found_by"] for one in after["rollbacks"]] == [None]
    assert after["rollbacks"][0]["lost_examples"] >= last["examples"] - first["examples"]
    assert any(one["is_abandoned"] and one["examples"] >= last["examples"] for one in after["snapshots"])
    founder.until(
        lambda status: status.node.rollbacks == 1 and "round" in status.node.activity, "it is stuck"
    )

    until(lambda: b"The founder restored a snapshot" in fetch(port, "/")[1], "the page hides the rollback")
    assert json.loads(fetch(port, "/page.json")[1])["lost"]["count"] == 1
    status, body = fetch(port, "/health")[:2]
    assert (status, json.loads(body)) == (200, {"status": "ok", "problems": []})


@pytest.mark.thorough
def test_a_founder_without_a_server_exports_its_own_snapshot_after_it_has_stopped(home, tmp_path):
    home.found(*DILOCO)
    home.start()
    kept = until_kept(home, 1)[0]
    assert home.call("stop").code == 0
    weights, _ = exported(home, kept, tmp_path / "kept.safetensors")
    assert all(one.isfinite().all() for one in weights.values())
    assert "not running" in home.call("swarm", "restore", kept["id"], "--yes").err


def test_other_strategies_say_that_they_keep_none(home):
    home.found()
    assert "keeps no snapshots" in home.call("swarm", "snapshots").err
