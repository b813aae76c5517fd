"""The scores of tables and pictures, and their words."""

from statistics import fmean

import msgspec
import pytest
import torch

from p2ptrain.coordination.result import Result
from p2ptrain.display import scorecard
from p2ptrain.protocol.scorecard import Gain, Scorecard
from p2ptrain.trainer import score_file, scoring
from p2ptrain.trainer.scoring import Answers
from p2ptrain.trainer.task import Predicted

CLASSES, PRICE = Predicted(("no", "yes")), Predicted(name="price")


def answers(given, true, leaning=None):
    return Answers(*map(torch.tensor, (given, true, leaning or given)))


def test_a_rare_class_does_not_hide_behind_accuracy():
    found = answers([0] * 95 + [1, 1, 0, 0, 0], [0] * 96 + [1] * 4)
    card = scoring.scorecard(found, CLASSES, 0.1)
    assert scorecard.class_rows(card.of_classes)[1:] == [
        ["yes", "25.0 %", "50.0 %", "4"],
        ["no", "99.0 %", "96.9 %", "96"],
    ]
    assert scorecard.summary(card) == "always guessing `no` would get 96.0 % right; AUC 0.620"
    assert scorecard.failing(card) == "the model finds only 1 of 4 `yes`"
    assert not scorecard.failing(scoring.scorecard(answers([0, 1] * 9, [0, 1] * 9), CLASSES, 0.1))


def test_the_area_under_the_curve_is_the_share_of_pairs_in_order():
    scores = torch.randint(5, (200,), generator=torch.Generator().manual_seed(0)).double()
    is_positive = torch.arange(200) % 3 == 0
    leads = scores[is_positive][:, None] - scores[~is_positive]
    assert scoring.area_under_curve(scores, is_positive) == pytest.approx(
        float((leads.sign() + 1).mean() / 2)
    )
    assert scoring.area_under_curve(scores, scores < 0) is None


def test_errors_are_in_the_columns_unit_beside_guessing():
    card = scoring.scorecard(answers([1300.0, 1600.0, 6000.0], [1000.0, 2000.0, 6000.0]), PRICE, 0.1)
    assert scorecard.summary(card) == (
        "the error in `price`: RMSE 289 ± 80, mean absolute error 233; guessing would have 2,160 and 1,667"
    )


@pytest.mark.parametrize("predicted", [CLASSES, PRICE])
def test_the_error_of_a_gain_is_its_spread_over_other_test_data(predicted):
    generator = torch.Generator().manual_seed(0)

    def model(noise):
        given = noise * torch.randn(400, generator=generator)
        return Answers((given > 1).long() if predicted.classes else given, torch.zeros(400), given)

    gains = [scoring.gain(model(1.0), model(1.5), predicted) for _ in range(300)]
    spread = torch.tensor([one.together - one.alone for one in gains]).std()
    assert fmean(one.error for one in gains) == pytest.approx(float(spread), rel=0.1)


@pytest.mark.parametrize(
    ("together", "verdict"), [(0.9, "helped"), (0.81, "did not measurably help"), (0.7, "did not help")]
)
def test_joining_has_helped_only_if_the_gain_is_beyond_chance(together, verdict):
    assert scorecard.worth(Scorecard(0.1, 99, gain=Gain(together, 0.8, 0.02))).startswith(
        f"joining {verdict} on"
    )


def test_a_scorecard_of_other_weights_or_a_damaged_one_is_not_shown(tmp_path):
    score_file.write_card(tmp_path, card := Scorecard(0.25, 10), "a1")
    assert score_file.card_of(tmp_path, "a1") == card
    assert [score_file.card_of(tmp_path, other) for other in ("b2", "", None)] == [None] * 3
    (tmp_path / score_file.FILE).write_text('{"loss": 0.25')
    assert score_file.card_of(tmp_path, "a1") is None


def test_a_scorecard_without_a_hash_goes_only_with_a_test_without_one(tmp_path):
    score_file.write_card(tmp_path, Scorecard(0.25, 10), "")
    stored = Result.decode(msgspec.msgpack.encode({"test": [0.25], "tested": {"error": 0.1, "examples": 10}}))
    assert score_file.card_of(tmp_path, stored.tested_weights) == Scorecard(0.25, 10)
    assert score_file.card_of(tmp_path, "a1") is None
    assert score_file.card_of(tmp_path, Result().tested_weights) is None


def test_the_card_and_the_last_test_share_a_file_and_a_card_that_json_cannot_hold_is_left_out(tmp_path):
    score_file.write_card(tmp_path, card := Scorecard(0.25, 10), "a1")
    score_file.write_test(tmp_path, b"found")
    assert score_file.card_of(tmp_path, "a1") == card
    score_file.write_card(tmp_path, Scorecard(float("inf"), 10), "a1")
    assert (score_file.card_of(tmp_path, "a1"), score_file.read(tmp_path).test) == (None, b"found")


def test_a_classes_name_cannot_drive_the_terminal():
    card = scoring.scorecard(answers([0] * 6, [1] * 6), Predicted(("a", "\x1b[2Jb")), 0.1)
    shown = [scorecard.summary(card), scorecard.failing(card), *scorecard.class_rows(card.of_classes)[1]]
    assert "\x1b" not in "".join(shown)
