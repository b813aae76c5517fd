"""Real daemons in swarms that bring their own data."""

import socket

import pytest

from lab.daemon.helpers import until
from lab.own_files import customers, own_cache, records, write_parquet, write_table  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from p2ptrain.data.shards import dealing as shared_data
from p2ptrain.data.shards import hub_survey
from p2ptrain.data.storage.cache import ShardCache
from p2ptrain.data.storage.index import load_index
from p2ptrain.net.admission.invite import decode_invite

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers")


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(shared_data, "SHARD_BYTES_MIN", 2000)
    monkeypatch.setattr(hub_survey, "HUB_SHARD_BYTES", 6000)
    monkeypatch.setattr(hub_survey, "OPENING_BYTES", 1)
    monkeypatch.setattr("p2ptrain.planning.trial.TUNED_MAX_S", 0.0)


def index_of(home):
    return load_index(home.folder.manifest().task_config["shards"], ShardCache(home.folder.files).store)


def held(home, index):
    return [one for one in index.shards if ShardCache(home.folder.files).blob_of(one.reference)]


def serve(founder, server):
    """Start both without a trainer, and return an invite that works without the founder."""
    founder.start("bootstrap")
    server.start("bootstrap", founder.invite("--role", "issuer"))
    server.until(lambda status: status.swarm.issuer, "it does not become an issuer")
    return until(
        lambda: len(decode_invite(invite := founder.invite()).entry_points) > 1 and invite, "no entry"
    )


def test_shards_outlive_the_founder_and_a_wrong_one_is_caught(homes, tmp_path, shorten):
    shorten("daemon.peers.contacts.SAVE_EVERY_S", 0.1)
    shorten("data.batches.stream.PATIENCE_S", 2.0, in_trainer=True)
    founder, server, liar, stranger = map(homes, ("founder", "server", "liar", "stranger"))
    file = write_table(tmp_path / "a.csv", customers(1000))
    sharing = "--data", file, "--set", "target=churned", "--steps", "200", "--share-data"
    declined = founder.call("swarm", "create", "--task", "table", *sharing, stdin="n\n")
    assert "every row of" in declined.err
    assert not any((founder.home / "swarms").iterdir())
    founder.found(*sharing, "--yes", task="table")
    file.unlink()
    invite = serve(founder, server)
    liar.start("bootstrap", founder.invite())
    index = index_of(founder)
    until(lambda: len(held(server, index)) == len(held(liar, index)) == len(index.shards) > 3, "no mirror")
    assert founder.terminate() == 0
    for shard in index.shards:
        path = ShardCache(liar.folder.files).store.path(shard.reference)
        path.write_bytes(path.read_bytes()[::-1])
        ShardCache(server.folder.files).store.path(shard.reference).rename(tmp_path / shard.digest.hex())

    joined = stranger.call("join", invite, "--no-start", stdin="y\n")
    assert (joined.code, joined.err.count("?")) == (0, 1), joined.err
    assert "fetched when training starts" in stranger.call("doctor", "--json").out
    stranger.start()
    stranger.until(
        lambda status: any("hash" in one.trouble for one in status.node.peers), "no liar is caught"
    )
    assert (stranger.now().node.step, held(stranger, index)) == (0, [])
    stranger.until(lambda status: "no online member has it" in str(status.warnings), "it is not told")

    for shard in index.shards:
        (tmp_path / shard.digest.hex()).rename(server.folder.files / shard.digest.hex())
    stranger.until(lambda status: status.node.test_loss is not None, "it does not finish")
    assert stranger.terminate() == 0
    assert stranger.call("try", "plan=Plus, fee=12").out.startswith("churned = yes")
    assert "test accuracy 100" in stranger.call("export", "-o", tmp_path / "model.safetensors").out
    assert "has its own data" in stranger.call("start", "--data", tmp_path).err


def test_a_member_without_the_hub_gets_the_data_from_the_server(homes, hub, tmp_path, monkeypatch, shorten):
    shorten("strategies.diloco.history.election.AWAIT_FOUNDER_S", 1.0)  # the server has no weights
    founder, server, stranger = map(homes, ("founder", "server", "stranger"))
    write_parquet(tmp_path / "stories" / "train.parquet", records(2000), 50)
    small_model = "--set", "context=16", "--set", "batch_size=32", "--set", "optimizer=adamw"
    founder.found("--data", hub.add("us/stories", tmp_path / "stories"), *small_model, task="text")
    invite = serve(founder, server)
    source = index_of(founder).hub
    until(lambda: all(map(ShardCache(server.folder.files).blob_of, source.pinned)), "no mirror")
    assert founder.terminate() == 0
    assert "us/stories on Hugging Face" in server.call("doctor", "--json").out

    joined = stranger.call("join", invite, "--yes")
    assert "us/stories from Hugging Face, licence mit" in joined.err
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{closed.getsockname()[1]}")
        stranger.start()
        status = stranger.until(lambda status: status.node.step >= 8, "it does not train")
    assert "cannot be reached" in str(status.warnings)
    fetched = {one.name.replace("-", ":") for one in (stranger.folder.files / "fetched").iterdir()}
    assert fetched - source.pinned.keys(), "it trained only on what the founder had read"
    assert "in place of" not in stranger.log


def test_a_founder_without_the_hub_waits_and_says_so(home, hub, tmp_path):
    write_parquet(tmp_path / "stories" / "train.parquet", records(2000), 50)
    small_model = "--set", "context=16", "--set", "batch_size=32", "--set", "optimizer=adamw", "--steps=9999"
    home.found("--data", hub.add("us/stories", tmp_path / "stories"), *small_model, task="text")
    hub.is_down = True
    home.start()
    step = home.until(lambda status: status.is_stalled, "it trains on", 120).node.step
    shown = home.call("status").out
    assert shown.split()[1] == "waiting"
    assert "waiting for data" in shown
    assert "503" in shown
    hub.is_down = False
    home.until(lambda status: status.node.step > step and not status.warnings, "it does not go on")
