"""Validation messages are readable without knowing Python, and quantities round-trip through text."""

from typing import Annotated, Any, Literal

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import Meta, Struct

from p2ptrain.protocol.validation import DURATION_MAX_S, Duration, Rate, Share, Size, explain


class Car(Struct):
    """One setting of each kind."""

    wheels: Annotated[int, Meta(ge=1)] = 4
    width: Annotated[float, Meta(gt=0, le=2.5)] | None = None
    name: Annotated[str, Meta(max_length=1)] = ""
    fuel: Literal["petrol", "none"] = "none"
    doors: Annotated[tuple[int, ...], Meta(max_length=2)] = ()


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"wheels": 0}, "`wheels` must be a whole number of at least 1"),
        ({"wheels": "4"}, "`wheels` must be a whole number"),
        ({"width": 0.0}, "`width` must be a number above 0"),
        ({"width": 3}, "`width` must be a number of at most 2.5"),
        ({"width": "wide"}, "`width` must be a number"),
        ({"name": "ab"}, "`name` must be text of at most 1 character"),
        ({"fuel": "hay"}, "`fuel` cannot be 'hay'"),
        ({"doors": [1, 2, 3]}, "`doors` must be a list of at most 2 elements"),
        ({"doors": ["left"]}, "`doors[0]` must be a whole number"),
        (3, "it must be a table"),
    ],
)
def test_validation_errors_are_rewritten(settings: Any, words: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert(settings, Car)
    assert explain(caught.value) == words


def test_other_errors_pass_through() -> None:
    assert explain(ValueError("no rate - at `$.limits.upload`")) == "`limits.upload`: no rate"
    assert explain(ValueError("no hours - at `$[0]`")) == "no hours"


@pytest.mark.parametrize(
    ("type_", "text", "value"),
    [
        (Share, "30%", 0.3),
        (Share, "0.3", 0.3),
        (Duration, "1h30m", 5400),
        (Duration, "80 ms", 0.08),
        (Duration, "7d", 7 * 86400),
        (Size, "500MB", 500_000_000),
        (Size, "8 GiB", 2**33),
        (Size, "1.5tb", 1_500_000_000_000),
        (Rate, "2MB/s", 2e6),
        (Rate, "16Mbit", 2e6),
    ],
)
def test_quantities_are_parsed(type_: type[Share | Duration | Size | Rate], text: str, value: float) -> None:
    assert type_.read(text) == pytest.approx(value)


@pytest.mark.parametrize("type_", [Share, Duration, Size, Rate])
@pytest.mark.parametrize("text", ["", "much", "-1", "5 5", "1e999", "nan", "3 apples", "٣٪"])
def test_an_invalid_quantity_is_refused_with_an_example(
    type_: type[Share | Duration | Size | Rate], text: str
) -> None:
    with pytest.raises(ValueError, match="write"):
        type_.read(text)


@given(st.floats(0, 1), st.floats(0, DURATION_MAX_S / 2), st.integers(0, 10**15), st.floats(0, 1e12))
@example(0.0, 0.0, 0, 1e12)
@example(0.0, 0.0, 0, 9.5 * 2**20)
def test_quantities_round_trip(share: float, seconds: float, size: int, rate: float) -> None:
    assert Share.read(str(Share(share))) == pytest.approx(share, rel=1e-5, abs=1e-12)
    assert Duration.read(str(Duration(seconds))) == pytest.approx(seconds, rel=1e-5, abs=1e-3)
    assert Size.read(str(Size(size))) == size
    assert Rate.read(str(Rate(rate))) == pytest.approx(rate, abs=0.5)
