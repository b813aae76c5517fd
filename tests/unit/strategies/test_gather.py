"""How much each way counts in a mean."""

import pytest

from p2ptrain.protocol.effects import Combine, Effect
from p2ptrain.protocol.inputs import Evaluated
from p2ptrain.protocol.types import BlobId
from p2ptrain.strategies.federated.aggregator import SAMPLES_FACTOR, Gather, Part
from tests.helpers import blob, only, peer


def shares(samples: list[int]) -> list[float]:
    """Bring ways of so many samples, one after the other, and return what each comes to in the mean."""
    gather, found = Gather(128, speeds=False), dict[BlobId, float]()
    gather.open(blob(0), len(samples))
    for number, count in enumerate(samples, 1):
        gather.announce(blob(number))
        (look,) = (
            e for e in gather.bring(Part(peer(number), count, 50, 1.0), blob(number)) if hasattr(e, "refs")
        )
        losses = (1.0,) * len(look.refs)
        effects: list[Effect] = gather.handle(Evaluated(look.tag, losses, losses, losses, losses, 128))
        (add,) = [one for one in only(Combine, effects) if one.tag == "add"]
        *before, (share, way) = add.terms
        found = {one: part * (before[0][0] if before else 0.0) for one, part in found.items()} | {way: share}
    return list(found.values())


def test_a_way_counts_by_its_samples() -> None:
    assert shares([100, 300, 400]) == pytest.approx([1 / 8, 3 / 8, 4 / 8])


def test_who_comes_first_and_claims_most_does_not_decide_alone() -> None:
    """Nothing was known yet to compare its claim with."""
    first = shares([2**53, 1600, 1600, 1600, 1600])[0]
    assert first <= SAMPLES_FACTOR / (SAMPLES_FACTOR + 4) + 1e-9
