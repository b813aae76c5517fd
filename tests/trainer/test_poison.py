"""A simulated Byzantine peer's attack survives every codec."""

import pytest
import torch

from lab.trainer.helpers import InspectedEngine, weights
from p2ptrain.protocol.effects import Combine, Publish, Train
from p2ptrain.protocol.inputs import Published
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.torch_learner import TorchLearner, setup_of


@pytest.mark.byzantine
@pytest.mark.parametrize("codec", ["f32", "bf16", "int8"])
@pytest.mark.parametrize("delta", [False, True])
def test_poison_goes_through_every_codec(codec, delta):
    manifest = Manifest(name="x", task="toys:normed", codec=codec)
    liar, victim = TorchLearner(manifest, 0), TorchLearner(manifest, 1)
    base = liar.perform(Publish("base", codec="f32")).blob if delta else None
    liar.perform(Train(3))
    if base is not None:
        assert victim.accept(base, liar) == ""
    for poison, refused in ((None, False), (Poison.CLAIM, False), (Poison.NAN, True), (Poison.FLIP, False)):
        liar.poison = poison
        published = liar.perform(Publish("p", OWN, base, "topk" if delta else None))
        assert isinstance(published, Published)
        reason = victim.accept(published.blob, liar)
        assert bool(reason) == refused, poison
    twin = InspectedEngine(setup_of(manifest, 0), liar.blobs)  # trains like the liar and reads its blobs
    twin.perform(Train(3))
    own = weights(twin)
    trained = liar.blobs.trained
    flipped = twin.weights.refs.get(published.blob)
    assert 0 < trained < len(own)
    start = twin.weights.refs.get(base) if base is not None else torch.zeros_like(own)
    sent = (flipped - start)[:trained]
    kept = sent != 0
    cosine = torch.cosine_similarity(sent[kept], (own - start)[:trained][kept], dim=0)
    assert float(cosine) < -0.9
    torch.testing.assert_close(flipped[trained:], -4 * own[trained:])
    victim.perform(Combine("c", Slot(Ref("a")), ((1.0, published.blob),)))
