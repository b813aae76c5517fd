"""Raw values for ring all-reduce are exported as they are and validated on import."""

import numpy as np
import pytest
import torch

from p2ptrain.protocol.effects import Combine, Evaluate, Train
from p2ptrain.protocol.errors import WeightsError
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.trainer.process.messages import ExportValues, ImportValues
from p2ptrain.trainer.weights.store import transfer_file

A, B = Slot(Ref("a")), Slot(Ref("b"))


def test_all_values_round_trip_as_they_were(engine, tmp_path):
    one, file = engine("toys:normed"), str(tmp_path / "x")
    one.perform(Train(3))
    count = len(one.weights.numbers(OWN, ()))
    moved = transfer_file(one, ExportValues("t", OWN, file))
    assert (moved.tag, moved.numbers, moved.reason) == ("t", count, "")
    assert np.fromfile(file, np.float32).tobytes() == one.weights.numbers(OWN, ()).numpy().tobytes()
    assert transfer_file(one, ImportValues("u", A, file)).numbers == count
    assert torch.equal(one.weights.numbers(A, ()), one.weights.numbers(OWN, ()))
    evaluated = one.perform(Evaluate("e", (OWN, A)))
    assert isinstance(evaluated, Evaluated)
    assert evaluated.losses[0] == evaluated.losses[1]


def test_exported_values_are_a_snapshot(engine):
    one = engine()
    before = one.weights.numbers(OWN, ())
    kept = before.clone()
    one.perform(Train(3))
    assert torch.equal(before, kept)
    assert not torch.equal(one.weights.numbers(OWN, ()), kept)


def test_only_the_given_ranges_are_transferred(engine, tmp_path):
    one, file, ranges = engine(), str(tmp_path / "x"), ((1, 4), (7, 8))
    assert transfer_file(one, ExportValues("t", OWN, file, ranges)).numbers == 4
    one.perform(Combine("c", B, ((2.0, OWN),)))
    doubled = one.weights.numbers(B, ())
    for slot, elsewhere in ((A, torch.zeros_like(doubled)), (B, doubled)):
        assert transfer_file(one, ImportValues("t", slot, file, ranges)).numbers == 4
        expected = elsewhere.clone()
        for begin, end in ranges:
            expected[begin:end] = one.weights.numbers(OWN, ())[begin:end]
        assert torch.equal(one.weights.numbers(slot, ()), expected)


@pytest.mark.byzantine
@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf, 1e30])
def test_invalid_values_are_refused(engine, tmp_path, value):
    one, file = engine(), tmp_path / "x"
    numbers = one.weights.numbers(OWN, ()).numpy().copy()
    numbers[3] = value
    numbers.tofile(file)
    moved = transfer_file(one, ImportValues("t", A, str(file)))
    assert moved.numbers == 0
    assert "norm" in moved.reason
    with pytest.raises(WeightsError):
        one.weights.numbers(A, ())


def test_non_finite_local_weights_are_not_exported(engine, tmp_path):
    one = engine()
    one.trainer.vector.flat[0] = torch.nan
    moved = transfer_file(one, ExportValues("t", OWN, str(tmp_path / "x")))
    assert "not finite" in moved.reason
    assert not (tmp_path / "x").exists()


def test_a_file_of_another_length_is_refused(engine, tmp_path):
    one, file = engine(), tmp_path / "x"
    one.weights.numbers(OWN, ()).numpy()[:-1].tofile(file)
    assert "66 values" in transfer_file(one, ImportValues("t", A, str(file))).reason


def test_missing_weights_and_files_are_reported(engine, tmp_path):
    one = engine()
    assert "no weights called" in transfer_file(one, ExportValues("t", A, str(tmp_path / "x"))).reason
    assert "transferred" in transfer_file(one, ImportValues("t", A, str(tmp_path / "none"))).reason
