"""The weight of each delta in the federated mean."""

import pytest

from p2ptrain.protocol.effects import Combine, Effect
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import BlobId
from p2ptrain.strategies.federated.aggregator import SAMPLES_FACTOR, Aggregator, Contribution
from tests.helpers import blob, only, peer


def shares(samples: list[int]) -> list[float]:
    """Add deltas with these sample counts, and return their shares of the mean."""
    aggregator, found = Aggregator(128, speeds=False), dict[BlobId, float]()
    aggregator.open(blob(0), len(samples))
    for number, count in enumerate(samples, 1):
        aggregator.announce(blob(number))
        (look,) = (
            e
            for e in aggregator.add_delta(Contribution(peer(number), count, 50, 1.0), blob(number))
            if hasattr(e, "refs")
        )
        losses = (1.0,) * len(look.refs)
        effects: list[Effect] = aggregator.handle(Evaluated(look.tag, losses, losses, losses, losses, 128))
        (add,) = [one for one in only(Combine, effects) if one.tag == "add"]
        *before, (share, delta) = add.terms
        found = {one: part * (before[0][0] if before else 0.0) for one, part in found.items()} | {
            delta: share
        }
    return list(found.values())


def test_a_delta_is_weighted_by_its_samples() -> None:
    assert shares([100, 300, 400]) == pytest.approx([1 / 8, 3 / 8, 4 / 8])


def test_an_inflated_first_claim_is_capped() -> None:
    first = shares([2**53, 1600, 1600, 1600, 1600])[0]
    assert first <= SAMPLES_FACTOR / (SAMPLES_FACTOR + 4) + 1e-9
