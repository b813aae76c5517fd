"""Whatever does not fit is said in words that need no Python."""

from typing import Annotated, Any, Literal

import msgspec
import pytest
from msgspec import Meta, Struct

from p2ptrain.protocol.validation import explain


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
def test_what_does_not_fit_is_a_sentence(settings: Any, words: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.convert(settings, Car)
    assert explain(caught.value) == words


def test_what_is_a_sentence_stays_one() -> None:
    assert explain(ValueError("no rate - at `$.limits.upload`")) == "`limits.upload`: no rate"
    assert explain(ValueError("no hours - at `$[0]`")) == "no hours"
