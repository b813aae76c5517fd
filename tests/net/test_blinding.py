"""Blinding is commutative and reveals nothing to other peers."""

import pytest

from p2ptrain.net.trust.identity import Blinding
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.trainer.data.row_names import hashed

NAMES = [hashed(str(number), 1) for number in range(20)]


def test_blinding_is_commutative() -> None:
    one, other = Blinding(), Blinding()
    assert list(one.blind(other.blind(NAMES))) == list(other.blind(one.blind(NAMES)))


def test_a_single_blinding_reveals_nothing() -> None:
    once = list(Blinding().blind(NAMES))
    assert not dict.fromkeys(once).keys() & dict.fromkeys([*NAMES, *Blinding().blind(NAMES)]).keys()
    assert len(dict.fromkeys(once)) == len(NAMES)


@pytest.mark.parametrize("point", [0, 1])
def test_low_order_points_are_refused(point: int) -> None:
    """Such a name would blind to the same value for every secret."""
    with pytest.raises(P2PTrainError, match="cannot be blinded"):
        list(Blinding().blind([point.to_bytes(32, "little")]))
