"""Amounts are read as people write them, and written so that they are read back."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2ptrain.protocol.validation import DURATION_MAX_S, Duration, Rate, Share, Size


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
def test_read(type_: type[Share | Duration | Size | Rate], text: str, value: float) -> None:
    assert type_.read(text) == pytest.approx(value)


@pytest.mark.parametrize("type_", [Share, Duration, Size, Rate])
@pytest.mark.parametrize("text", ["", "much", "-1", "5 5", "1e999", "nan", "3 apples", "٣٪"])
def test_what_says_nothing_is_refused_with_an_example(
    type_: type[Share | Duration | Size | Rate], text: str
) -> None:
    with pytest.raises(ValueError, match="write"):
        type_.read(text)


@given(st.floats(0, 1), st.floats(0, DURATION_MAX_S / 2), st.integers(0, 10**15), st.floats(0, 1e12))
@example(0.0, 0.0, 0, 1e12)
@example(0.0, 0.0, 0, 9.5 * 2**20)
def test_what_is_written_is_read_back(share: float, seconds: float, size: int, rate: float) -> None:
    assert Share.read(str(Share(share))) == pytest.approx(share, rel=1e-5, abs=1e-12)
    assert Duration.read(str(Duration(seconds))) == pytest.approx(seconds, rel=1e-5, abs=1e-3)
    assert Size.read(str(Size(size))) == size
    assert Rate.read(str(Rate(rate))) == pytest.approx(rate, abs=0.5)
