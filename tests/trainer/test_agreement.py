"""The final agreement of scripts, with statements and files passed by hand."""

import math

import pytest
import torch

from p2ptrain.attached.agreement import ALONE, Agreement
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.process.statements import Partner
from p2ptrain.trainer.weights import packing


class Model:
    """Its loss is its first weight, unless it lies."""

    growth_bytes = 0

    def __init__(self, *values, claim=None):
        self.flat, self._claim = torch.tensor(values), claim

    def tensors(self):
        return [self.flat]

    def load(self, file, *, is_own=False):
        packing.load_raw(file, [self.flat])

    def evaluate(self):
        return self._claim or float(self.flat[0]), 0.0


def verdicts(folder, *models):
    setup = Setup(task="attached:t", file_folder=str(folder), checkpoint_folder=str(folder))
    members = [Agreement(one, setup, lambda _: None) for one in models]
    for one in members:
        one.propose()
    for _ in range(5):
        found = [
            me.advance(tuple(Partner("x", one.own, me.own) for one in members if one is not me))
            for me in members
        ]
    return found


def test_all_take_the_best_result(tmp_path):
    models = Model(3.0), Model(2.0), Model(4.0)
    assert (verdicts(tmp_path, *models), [float(one.flat) for one in models]) == ([""] * 3, [2.0] * 3)
    assert verdicts(tmp_path, Model(1.0)) == [ALONE]


@pytest.mark.parametrize(
    ("values", "why"), [((9.0,), "loss of 9"), ((math.nan,), "finite"), ((1.0, 1.0), "layers")]
)
def test_a_false_claim_changes_nothing_and_does_not_stop_the_others(tmp_path, values, why):
    honest, other, liar = Model(3.0), Model(2.0), Model(*values, claim=0.1)
    assert (why in verdicts(tmp_path, honest, liar)[0], float(honest.flat)) == (True, 3.0)
    *agreed, alone = verdicts(tmp_path, honest, other, liar)
    assert (agreed, "has refused" in alone, float(honest.flat)) == (["", ""], True, 2.0)
