"""How a member with its own files treats a friend that joins late."""

from types import SimpleNamespace as Fake

import pytest

from p2ptrain.coordination.pacing import Pacing
from p2ptrain.coordination.pair_exchange import Meeting
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.strategies.gossip.config import Config
from p2ptrain.strategies.gossip.mixing_policy import MixingPolicy
from p2ptrain.trainer.file_tasks import with_traits
from tests.helpers import peer

MEETING = Meeting(peer(2), 1, 5, True, 0.0)


def context(still_trains=True, **task):
    manifest = with_traits(Manifest(name="own", task="text", task_config={"schema": "blob:", **task}))
    return Fake(manifest=manifest, pacing=Pacing(manifest), still_trains=lambda _: still_trains)


@pytest.mark.parametrize(
    ("task", "verdicts", "avoids"),
    [
        ({}, "--", False),
        ({}, "---", True),
        ({}, "--+--", False),
        ({"model": "gpt2"}, "-", True),
        ({"data": "same"}, "-", True),
    ],
)
def test_a_gpt_on_its_own_text_avoids_a_partner_after_three_refusals_of_it(task, verdicts, avoids):
    ctx = context(**task)
    for verdict in verdicts:
        ctx.pacing.outcomes.on_judged(MEETING.partner, 1, (4.0, 4.1), is_used=verdict == "+")
        ctx.pacing.outcomes.on_judged(peer(3), 1, (4.0, 3.9), is_used=True)
        ctx.pacing.outcomes.on_merged()
    assert MixingPolicy.avoids(ctx, MEETING) is avoids


def test_a_result_takes_no_small_harms_from_a_partner_that_still_trains():
    def spoils(mixed=4.01, unlike=0.0, **situation):
        verdict = MixingPolicy(Config(unlike=unlike), None)
        return verdict.spoils_result(context(**situation), MEETING, Fake(losses=(4.0, mixed)))

    assert spoils()
    assert not spoils(mixed=3.99)
    assert not spoils(still_trains=False)
    assert not spoils(unlike=0.1)
    assert not spoils(data="same")
