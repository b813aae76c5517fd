"""How progress, ages and shares are put into words."""

from datetime import UTC, datetime
from random import Random

import pytest
from msgspec.structs import replace

from p2ptrain.control.api import Progress
from p2ptrain.display.formatting import percentages
from p2ptrain.display.progress import end, quality, sentence, share_done

SUNDAY = datetime(2026, 12, 27, 9, 0)
NOW = SUNDAY.timestamp()
TOKENS = Progress(steps=37_900, goal=100_000, step_tokens=25_000, goal_tokens=2_500_000_000, is_joint=True)


@pytest.mark.parametrize(
    ("progress", "words"),
    [
        (replace(TOKENS, ends=NOW + 53 * 3600 - 900), "37 % of 2.5 billion tokens, ends about Tuesday 14:00"),
        (replace(TOKENS, advanced=NOW - 60), "37 % of 2.5 billion tokens"),
        (replace(TOKENS, advanced=NOW - 11_000), "37 % of 2.5 billion tokens, last advanced 3 h ago"),
        (replace(TOKENS, advanced=0.0, is_finished=True), "37 % of 2.5 billion tokens, finished"),
        (
            Progress(steps=30, goal=3000, ends=NOW + 300),
            "1.0 % of 3,000 steps per computer, ends in about 5 min",
        ),
        (Progress(steps=1500, goal=3000, step_tokens=1000), "50 % of 3 million tokens per computer"),
        (Progress(steps=1200), "1,200 steps per computer so far"),
        (Progress(), ""),
    ],
)
def test_each_kind_of_goal_has_its_sentence(progress, words):
    assert sentence(progress, NOW) == words


def test_only_a_reached_goal_is_100_per_cent():
    shares = [share_done(replace(TOKENS, steps=steps)) for steps in (0, 99_999, 100_000, 10**18)]
    assert shares == ["0 %", "99 %", "100 %", "100 %"]


def test_a_distant_end_is_coarser():
    now = SUNDAY.replace(tzinfo=UTC)
    ends = [end(now.timestamp() + left, now) for left in (-5, 8000, 15 * 3600 - 60, 7 * 86400, 1e30)]
    assert ends == [
        "in about 1 min",
        "about 11:10",
        "about Monday 00:00",
        "about 3 January",
        "in more than a year",
    ]


def test_text_gets_a_perplexity_in_place_of_an_accuracy():
    assert quality(2.0, 0.5, is_text=True) == "loss 2, perplexity 7.4"
    assert quality(2.0, 0.5, is_text=False) == "loss 2, accuracy 50.00 %"
    assert quality(1e30, 0.5, is_text=True) == "loss 1e+30"


@pytest.mark.parametrize("digits", [0, 1])
def test_rounded_shares_add_up(digits):
    rng = Random(1)
    for parts in ([1, 1, 1], [0, 7], *([rng.randrange(10**6) for _ in range(n)] for n in range(1, 60))):
        shares = percentages(parts, digits)
        assert sum(shares) == pytest.approx(100)
        assert shares == pytest.approx([100 * part / sum(parts) for part in parts], abs=10**-digits)
    assert percentages([0, 0]) == [0, 0]
