"""A swarm that ran the first protocol of `diloco` goes on from its weights."""

import re

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

from lab.daemon.helpers import until
from p2ptrain.daemon.training.kept_weights import KeptWeights
from p2ptrain.migrations import checkpoints, first_rounds
from p2ptrain.migrations import folder as migration
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import hash_blob
from p2ptrain.strategies.diloco.memory import Memory
from p2ptrain.strategies.diloco.messages import Position
from p2ptrain.strategies.diloco.state.ancestry import Label
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.weights import packing
from p2ptrain.trainer.weights.checkpoint import LATEST, peek
from p2ptrain.trainer.weights.tensor_file import TensorFile
from p2ptrain.trainer.weights.vector import Vector
from tests.migrations.older_folders import best_weights, first_pair, found, keep, put_files

daemons = pytest.mark.usefixtures("forked_trainers", "short_timers", "slow_steps")


def checked(folder):
    """Read the checkpoint as a trainer does, with its checksum."""
    facts = msgspec.json.decode(TensorFile(folder.checkpoint / LATEST).metadata["facts"])
    return peek(folder.checkpoint, facts["fingerprint"])


def test_only_the_label_and_the_memory_change(home, tmp_path):
    folder = first_pair(tmp_path, home)
    before = checked(folder)
    folder.migrate()
    after = checked(folder)
    old, new = (one.tensors.pop(first_rounds.LABEL)[1:].numpy().tobytes() for one in (before, after))
    assert Label.decode(new).position == msgspec.msgpack.decode(old, type=Position) != Position()
    torch.testing.assert_close(after.tensors, before.tensors, rtol=0, atol=0)
    assert replace(after.facts, memory=b"") == replace(before.facts, memory=b"")
    stored = msgspec.msgpack.decode(checkpoints.unwrap(before.facts.memory)[1])
    memory = msgspec.msgpack.decode(checkpoints.unwrap(after.facts.memory)[1], type=Memory)
    assert memory.progress == stored["progress"]
    assert (memory.history.since, memory.history.records) == (stored["rounds"]["since"], [])


def test_a_damaged_checkpoint_gets_no_new_checksum(home, tmp_path):
    folder = first_pair(tmp_path, home)
    file = folder.checkpoint / LATEST
    damaged = bytearray(file.read_bytes())
    damaged[len(damaged) // 2] ^= 1
    file.write_bytes(damaged)
    folder.migrate()
    assert file.read_bytes() == damaged


def test_the_layers_of_a_memory_come_back_as_they_were():
    layers = {checkpoints.SCORES: {"table": {b"a": 1}}, checkpoints.STOPPING: {"aim": [5, None]}}
    assert checkpoints.unwrap(checkpoints.wrap(layers, b"rest")) == (layers, b"rest")


@pytest.mark.parametrize(("ended", "work"), [(100, 400), (0, 350), (50, 350)])
def test_only_a_history_that_has_reached_todays_tokens_gets_all_their_work(ended, work):
    manifest = Manifest(name="a", task="text", tokens=3200, task_config={"batch_size": 4, "context": 8})
    assert first_rounds._with_whole_goal(Position(9, b"x", 350, ended), manifest).work == work


@daemons
@pytest.mark.parametrize("has_number", [False, True], ids=["updated", "copied_in"])
def test_a_pair_trains_on_from_its_shared_weights(homes, tmp_path, has_number):
    founder, friend = homes("founder"), homes("friend")
    folders = [first_pair(tmp_path, founder)]
    steps = [checked(folders[0]).facts.step]
    founder.start_paused()
    friend.join(founder.invite())
    folders.append(put_files(tmp_path, "friend", friend.folder))
    steps.append(checked(folders[1]).facts.step)
    if has_number:
        migration.mark_current(folders[1].path)
    friend.start()
    founder.call("resume")
    for member, step in zip((founder, friend), steps, strict=True):
        member.until(lambda status: status.notes.get("shared", 0) >= 3, "it is in no rounds")
        member.until(lambda status, step=step: status.node.step > step, "it does not train")
        assert f"trainer_ready step={step} " in member.log
    # Whichever trainer is ready first trains alone, which spoils this model. The other then refuses its
    # weights, and each may have rounds of its own for a while, with the same numbers.
    until(lambda: set(rounds_of(founder)[-2:]) & set(rounds_of(friend)[-2:]), "their histories stay apart")
    first = min(int(number) for number, _ in rounds_of(founder))
    assert first >= int((tmp_path / "released" / "round").read_text()) - 8


def rounds_of(member):
    return re.findall(r"shared round=(\d+) hash=(\w+)", member.log)


def kept_values(folder):
    label, count, parts = KeptWeights(folder.blobs, folder.kept, 0).saved()
    flat = np.zeros(Label.decode(label).parameters, np.float32)
    for at, values in enumerate(parts):
        Fragments(len(flat), count).write(flat, at, values, adds=False)
    return torch.from_numpy(flat)


@pytest.mark.parametrize("codec", ["f32", "bf16", "int8"])
def test_a_server_keeps_its_best_whole_copy_as_shared_weights(home, tmp_path, codec):
    files = []
    for _ in range(3):
        vector = Vector(nn.Sequential(nn.Linear(40, 50), nn.BatchNorm1d(50), nn.Linear(50, 7)))
        data = b"".join(packing.encode(vector.flat, vector.spec, codec))
        files.append(tmp_path / hash_blob(data))
        files[-1].write_bytes(data)
    files[-1].write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    folder = keep(found(tmp_path, home), *files)
    folder.migrate()
    wanted = packing.decode(files[1].read_bytes(), vector.spec, codec)[: vector.spec.trainable]
    assert torch.equal(kept_values(folder), wanted)


@daemons
def test_a_server_gives_a_newcomer_what_it_held_and_takes_the_weights_of_a_member_that_returns(
    homes, tmp_path
):
    founder, server, newcomer = homes("founder"), homes("server"), homes("newcomer")
    first_pair(tmp_path, founder)
    founder.start_paused()
    server.join(founder.invite("--role", "issuer"))
    keep(server.folder, *best_weights(tmp_path))
    server.start("bootstrap")
    newcomer.join(founder.invite())
    newcomer.start()
    newcomer.until(lambda status: status.notes.get("caught_up"), "it begins from scratch")
    assert newcomer.call("stop").code == 0
    assert "caught_up" not in server.log
    founder.call("resume")
    server.until(lambda status: status.notes.get("caught_up"), "it keeps its own copy")
    assert "caught_up" not in founder.log
