"""When `diloco` takes a validation loss to have risen."""

import math

import pytest
from msgspec.structs import replace

from p2ptrain.protocol.manifest import Manifest
from p2ptrain.strategies.diloco.state.rises import Measured, has_risen

TASK = {"batch_size": 1, "context": 1, "data": "shared", "schema": "blob:"}
RUN = Manifest(name="run", task="text", task_config=TASK, strategy="diloco", tokens=1000)


def limit(manifest, good=4.0, since=400, now=600):
    """Return the least loss that has risen, to a hundredth."""
    losses = (good + hundredths / 100 + 0.001 for hundredths in range(1000))
    return round(
        next(one for one in losses if has_risen(manifest, Measured(one, now), Measured(good, since))), 2
    )


def test_the_limit_is_five_percent_with_a_floor_in_nats():
    assert (limit(RUN), limit(RUN, good=0.08)) == (4.2, 0.23)


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_loss_that_is_not_finite_has_risen(loss):
    assert has_risen(RUN, Measured(loss, 600), Measured(4.0, 400))


@pytest.mark.parametrize("setting", ["start", "model"])
def test_a_trained_model_must_be_ruined_beside_its_weights_from_the_warm_up(setting):
    manifest = replace(RUN, task_config=TASK | {setting: "earlier"})
    assert (limit(manifest, since=20), limit(manifest), limit(RUN, since=20)) == (6.0, 4.2, 4.2)


def test_so_must_a_lengthened_run_beside_its_decayed_weights():
    manifest = replace(RUN, corners=((400, 0.0), (500, 1.0), (520, 0.0), (800, 0.0)))
    assert (limit(manifest, since=490), limit(manifest, since=550)) == (6.0, 4.2)


def test_so_must_a_model_of_members_with_their_own_files():
    assert limit(replace(RUN, task_config=TASK | {"data": "own"})) == 6.0
