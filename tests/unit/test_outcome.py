"""Whose word ends a run, and what of a swarm anyone may read."""

import re
from random import Random

import pytest

from lab.daemon.helpers import ROOT
from p2ptrain.control.overview import Outcome, SwarmScore
from p2ptrain.control.run import Account
from p2ptrain.daemon.reporting.run_status.outcome import INVITED, TRUSTED, VISITOR, Offers, Rank
from p2ptrain.display import overview as words
from p2ptrain.display import svg
from p2ptrain.home.config import Config
from p2ptrain.planning import overview
from p2ptrain.protocol.caveats import KINDS, kind_of
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.scorecard import LEARNT, TOO_GOOD, Scorecard
from p2ptrain.protocol.types import PeerId, peer_text

FOUNDER, FRIEND, *VISITORS = (PeerId(bytes([slot]) * 32) for slot in range(12))


def rank(peer):
    return Rank({FOUNDER: TRUSTED, FRIEND: INVITED}.get(peer, VISITOR), peer[0])


def heard(*offers, is_over=True, last_slot=8):
    found = Offers(rank, None)
    for peer, loss in offers:
        offer = Outcome(
            stage=1, goal="", author=peer_text(peer), step=50, began=0, score=SwarmScore(time=1, loss=loss)
        )
        found.hear(offer, is_over=is_over, last_slot=last_slot)
    return found


def reopens(offers, peer, steps=(60, 70), is_checked=False):
    for step in steps:
        offers.observe({peer: step}, is_checked=is_checked)
    return offers.current is None


def test_only_a_trusted_member_ends_a_run_that_the_server_sees_going_on():
    assert heard((FRIEND, 1.0), (VISITORS[0], 1.0), is_over=False).current is None
    assert heard((FOUNDER, 1.0), is_over=False).current is not None
    assert heard((VISITORS[0], 1.0)).current is not None


@pytest.mark.parametrize("seed", range(20))
def test_a_minority_of_visitors_cannot_set_the_score_in_any_order(seed):
    rng = Random(seed)
    liars = rng.sample(VISITORS[:7], 3) + VISITORS[7:]
    offers = [(peer, rng.choice([0.1, 9.0]) if peer in liars else 2.0) for peer in VISITORS]
    rng.shuffle(offers)
    assert heard(*offers, last_slot=11).current.score.loss == 2.0
    offers.insert(rng.randrange(len(offers)), (FOUNDER, 3.0))
    assert heard(*offers, last_slot=11).current.score.loss == 3.0


def test_latecomers_have_no_say():
    assert heard((VISITORS[0], 2.0), *((one, 0.1) for one in VISITORS[7:])).current.score.loss == 2.0
    assert not reopens(heard((VISITORS[0], 2.0)), VISITORS[-1])


def test_only_new_steps_of_a_member_with_a_say_reopen_a_run():
    assert reopens(heard((FOUNDER, 2.0)), FOUNDER)
    assert not reopens(heard((FOUNDER, 2.0)), FOUNDER, steps=(40, 50, 50)), "it has only started again"
    assert not reopens(heard((FOUNDER, 2.0)), FRIEND)
    assert reopens(heard((FRIEND, 2.0)), FOUNDER)
    assert reopens(heard((VISITORS[0], 2.0)), VISITORS[3]), "a lone visitor may have lied"
    assert not reopens(heard((VISITORS[0], 2.0)), VISITORS[3], is_checked=True)


@pytest.mark.parametrize("task", ["table", "pictures", "text"])
@pytest.mark.parametrize("data", ["own", "same", "shared"])
def test_the_overview_has_no_name_from_private_files(task, data):
    private = dict.fromkeys(("about", "model", "target", "classes"), "SECRET") | {
        "sources": "50 % SECRET.txt"
    }
    settings = {"schema": "blob:0", "data": data, **private}
    manifest = Manifest(
        name="test", task=task, task_config=settings, plan=Plan(parameters=9, device="", step_s=1)
    )
    view = overview.overview_of(manifest, Account(caveats=(*KINDS, "SECRET")), None)
    said = [words.subject(view), words.rows(view), overview.costs(manifest, Config(), view.pace)]
    assert "SECRET" not in str(said)
    assert len(words.caveats(view)) == len(KINDS)


def test_each_caveat_that_the_product_writes_has_a_kind_of_its_own():
    source = "".join(
        file.read_text("utf-8") for file in (ROOT / "p2ptrain").rglob("*.py") if file.stem != "caveats"
    )
    for code in KINDS.keys() - {"learnt", "other"}:
        start = KINDS[code].start.replace(TOO_GOOD, "{TOO_GOOD}")
        assert re.search(f'"{re.escape(start)}', source), f"nothing begins as {code} does"
    assert kind_of(Scorecard(0.0, 1, giveaways=("SECRET",)).caveats[0]) == "giveaway"
    assert [kind_of(one) for one in (LEARNT, "an own task's words")] == ["learnt", "other"]


def test_the_axis_of_a_share_ends_at_100_percent():
    for points in ([(0, 1.0), (9, 1.0)], [(0, 0.2), (9, 0.999)]):
        chart = svg.Chart("", [svg.ChartCurve(points, "a", "")], svg.PLAIN, svg.SHARE)
        assert svg.bounds(chart)[2] <= 1
