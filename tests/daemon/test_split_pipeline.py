"""Real daemons that each hold one stage."""

import pytest

from p2ptrain.home.journal import events
from p2ptrain.protocol.inputs import Staged

pytestmark = pytest.mark.usefixtures("forked_trainers", "short_timers")


def test_two_members_learn_and_evaluate_through_their_pipeline(homes):
    founder, newcomer = homes("founder"), homes("newcomer")
    founder.found(
        "--strategy", "pipeline", "--strategy-set", "split=true", "--steps", "100000", task="digits"
    )
    founder.start_paused()
    newcomer.join(founder.invite())
    newcomer.start()
    founder.call("resume")

    def has_learnt(_):
        staged = [one for _, one in events(newcomer.folder.journal) if isinstance(one, Staged)]
        return any(one.room and (one.accuracy or 0) > 0.8 and one.validation for one in staged)

    assert not newcomer.until(has_learnt, "no good result passes the pipeline").notes.get("peer_charged")
