"""The best weights of a text with an older reader are scored again, once."""

import msgspec
import pytest
from msgspec.structs import replace

from p2ptrain.coordination.result import OTHER_DATA
from p2ptrain.home import result as _result
from tests.migrations.older_folders import first_pair
from tests.sim.diloco_swarms import Swarm


def as_text(folder, **fields):
    manifest = {"name": "old", "task": "text", "format": 2, "steps": 10**6} | fields
    folder.save_record(replace(folder.record(), manifest=msgspec.msgpack.encode(manifest)))
    return folder


@pytest.mark.parametrize(
    "fields", [{"task_config": {"reader": 4}}, {"task": "digits"}, {"steps": 1}, {"protocol": 2}]
)
def test_other_swarms_and_finished_runs_are_left_alone(home, tmp_path, fields):
    folder = as_text(first_pair(tmp_path, home), **fields)
    folder.migrate()
    assert _result.read(folder) is None


def test_the_best_weights_are_marked_once(home, tmp_path):
    folder = as_text(first_pair(tmp_path, home))
    folder.migrate()
    stored = _result.read(folder)
    assert stored.result.data == OTHER_DATA
    assert (folder.blobs / stored.result.offer.blob).exists()
    _result.ResultFile(folder).update(replace(stored.result, data=""))
    folder.migrate(looks_again=True)
    assert _result.read(folder).result.data == ""


@pytest.mark.parametrize(("data", "is_scored"), [(OTHER_DATA, True), ("", False)])
def test_a_node_scores_marked_weights_when_it_starts(data, is_scored):
    swarm = Swarm(1).until(30)
    (host,) = swarm.hosts
    result = host.node.context.result
    best = replace(result.best, offer=replace(result.best.offer, loss=-1.0))
    host.node.context.result = replace(result, best=best, data=data)
    host.crash()
    host.start()
    swarm.until(40)
    assert (host.node.context.result.offer.loss > 0) == is_scored
    assert host.node.context.result.data == ""
