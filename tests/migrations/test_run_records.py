"""The records in which 0.7.0 has stored a run's goal, scores and fetched weights."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from p2ptrain.control.overview import Outcome
from p2ptrain.coordination.result import Result, goal_digest
from p2ptrain.home import kept, result
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.migrations import checkpoints, goals
from p2ptrain.migrations import folder as migration
from p2ptrain.node.early_stopping import EarlyStopping, StoppingState
from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.protocol.messages import Report
from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.trainer import score_file
from tests.released.archives import unpack

BLOB = "a" * 64


@pytest.fixture
def folder(tmp_path):
    unpack("d384a5a1-pictures", tmp_path)
    (path,) = tmp_path.glob("founder/swarms/*")
    return SwarmFolder(path)


def old_name(manifest):
    return repr((manifest.steps, manifest.tokens, manifest.target_loss))


def migrated(folder):
    migration.migrate(folder)
    assert not migration.has_older_files(folder)
    return folder


def test_the_scorecard_the_outcome_and_the_goal_are_as_before(folder):
    card = json.loads((folder.checkpoint / "scorecard.json").read_bytes())
    outcome = json.loads((folder.path / "outcome.json").read_bytes())
    before = result.read(folder)
    assert before.goal == old_name(folder.manifest())
    after = result.read(migrated(folder))
    assert (after.result, after.goal) == (before.result, goal_digest(folder.manifest()).hex())
    assert score_file.card_of(folder.checkpoint, after.result.tested_weights) == msgspec.convert(
        card, Scorecard
    )
    assert result.outcome_of(folder) == msgspec.convert(outcome, Outcome)
    assert not [*folder.path.rglob("scorecard.json"), *folder.path.rglob("outcome.json")]


def test_a_servers_copy_of_the_result_stays_and_it_has_no_result_of_its_own(folder):
    blob = json.loads((folder.path / "outcome.json").read_bytes())["blob"]
    (folder.path / "result").unlink()
    (folder.path / "fetched").mkdir()
    (folder.blobs / blob).rename(folder.path / "fetched" / blob)
    kept.release(migrated(folder), kept.files(folder))
    assert kept.has_final(folder, blob)
    assert (result.outcome_of(folder).blob, result.read(folder)) == (blob, None)


@pytest.mark.parametrize("fields", [[], [False], [False, b""], [False, b"", ""]])
@pytest.mark.parametrize("is_lengthened", [False, True])
def test_fetched_weights_are_final_for_the_goal_at_their_download(folder, fields, is_lengthened):
    manifest = folder.manifest()
    goal = old_name(replace(manifest, steps=7) if is_lengthened else manifest)
    record = {"held": [1, [0, True, 5], [[BLOB, 3]], *fields], "source": "ann", "time": 1.0, "goal": goal}
    for run in (folder.path, folder.path / "stages" / "1"):
        (run / "fetched").mkdir(parents=True)
        (run / "fetched" / BLOB).write_bytes(b"abc")
        (run / "fetched" / "accepted").write_bytes(msgspec.msgpack.encode(record))
    kept.release(migrated(folder), kept.files(folder))
    assert result.accepted(folder, Result()).held.standing.is_final != is_lengthened
    assert [one.read_bytes() for one in folder.path.glob(f"**/kept/{BLOB}")] == [b"abc"] * 2
    assert not list(folder.path.rglob("fetched/accepted"))


@pytest.mark.parametrize("is_lengthened", [False, True])
def test_a_run_that_has_stopped_stays_so_unless_its_goal_has_changed(folder, is_lengthened):
    manifest, checkpoint = folder.manifest(), next(checkpoints.newest_first(folder.checkpoint))
    state = StoppingState(result=Report(step=5, samples=5, loss=1.0), reason="enough")
    stored = msgspec.msgpack.decode(msgspec.msgpack.encode(state))
    del stored["goal"]
    stored["aim"] = [7, None] if is_lengthened else goals.aim_of(manifest)
    checkpoint.rewrite(checkpoints.wrap({checkpoints.STOPPING: stored}, b"rest"), {})
    checkpoint = next(checkpoints.newest_first(migrated(folder).checkpoint))
    stopping = EarlyStopping(manifest, None)
    ready = stopping.resume(TrainerReady(5, 5, 8, 64, checkpoint.memory))
    assert (checkpoint.is_whole(), ready.memory) == (True, b"rest")
    assert stopping.reason == ("" if is_lengthened else "enough")


@pytest.mark.parametrize("name", ["outcome.json", "checkpoint/scorecard.json", "result"])
def test_a_damaged_record_does_not_stop_the_others(folder, name):
    weights = result.read(folder).result.tested_weights
    (folder.path / name).write_bytes(b"\xc1")
    migrated(folder)
    found = result.outcome_of(folder), score_file.card_of(folder.checkpoint, weights), result.read(folder)
    lost = {"outcome.json": [0], "checkpoint/scorecard.json": [1], "result": [0, 2]}[name]
    assert [at for at, one in enumerate(found) if one is None] == lost
