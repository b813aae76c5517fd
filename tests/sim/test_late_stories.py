"""Members that have ended apart end with one result once they meet, and nobody else can change it."""

import pytest
from msgspec.structs import replace

from p2ptrain.node.ending.rivals import Rivals
from p2ptrain.node.lifecycle import State
from p2ptrain.node.strategies import names
from p2ptrain.protocol.effects import Split
from p2ptrain.protocol.inputs import Paused, Resumed
from p2ptrain.sim.toy import ToyLearner
from tests.helpers import first_of
from tests.sim.late_stories import MISHAPS, LateStory, result_of, tell


@pytest.mark.parametrize("strategy", names())
@pytest.mark.parametrize("mishap", MISHAPS)
@pytest.mark.parametrize("seed", first_of(range(1, 21), 2))
def test_a_mishap_near_the_end_leaves_one_result(strategy, mishap, seed):
    story = tell(strategy, seed, mishap)
    assert story.meet(), story.told
    assert not warnings(story), story.told


def test_an_estimate_that_flatters_a_result_gives_way_to_the_verdict_of_the_member_that_was_away():
    assert tell("diloco", 60, "sleep").meet()


def test_members_that_each_miss_another_connection_rank_the_results_alike():
    assert tell("gossip", 57, "sleep").meet()


def warnings(story):
    return [one for host in story.hosts for one in host.node.warnings() if "other weights" in one]


def ended_apart(strategy="gossip", members=3, audience="invited", **options):
    """Return a story whose founder has lost its line near the end, and in which all have finished."""
    story = LateStory(strategy, 1, members, audience, **options)
    story.run_to(0.9)
    story.world.cut_off([story.hosts[0].peer])
    assert story.finish()
    story.wait(100)
    assert len(story.results()) == 2
    return story


def misjudge(monkeypatch, weights, factor):
    """Give some weights a validation loss that is so many times what it was."""
    evaluate = ToyLearner._evaluate

    def changed(learner, effect):
        reply = evaluate(learner, effect)
        if effect.split is Split.TEST:
            return reply
        factors = (factor if learner._find(ref) == weights else 1 for ref in effect.refs)
        return replace(reply, losses=tuple(one * by for one, by in zip(reply.losses, factors, strict=True)))

    monkeypatch.setattr(ToyLearner, "_evaluate", changed)


def change_record(host, **fields):
    context = host.node.context
    context.result = replace(context.result, settled=replace(context.result.settled, **fields))


def reconnected(story):
    story.world.cut_off(())
    return story.meet()


@pytest.mark.parametrize("strategy", names())
def test_members_that_end_together_never_look_again(strategy):
    story = LateStory(strategy, 1, 3, "public")
    assert story.meet()
    story.wait(100)
    assert story.count("reopened") == 0


def test_without_a_second_look_two_results_remain(monkeypatch):
    monkeypatch.setattr(Rivals, "due", None)
    assert not reconnected(ended_apart())


@pytest.mark.parametrize("audience", ["invited", "public"])
def test_the_founders_result_wins_if_it_is_as_good_and_the_founder_loads_nothing(audience, monkeypatch):
    story = ended_apart(audience=audience)
    founders = result_of(story.hosts[0])
    misjudge(monkeypatch, founders, 0.9)
    assert reconnected(story)
    assert story.results() == {founders}
    assert "reopened" not in story.hosts[0].note_counts


@pytest.mark.parametrize(
    ("strategy", "audience", "does_founder_take"),
    [
        ("gossip", "invited", True),
        ("gossip", "public", True),
        ("diloco", "invited", True),
        ("diloco", "public", False),
    ],
)
def test_a_clearly_better_result_wins_unless_a_history_would_be_traded_for_a_visitors_file(
    strategy, audience, does_founder_take, monkeypatch
):
    story = ended_apart(strategy, audience=audience)
    founders, others = map(result_of, story.hosts[:2])
    misjudge(monkeypatch, others, 0.6)
    assert reconnected(story)
    assert story.results() == {others if does_founder_take else founders}


@pytest.mark.parametrize("why", ["they came after the end", "a rollback has undone theirs"])
def test_the_founder_does_not_look_at_a_better_result_if(why, monkeypatch):
    story = ended_apart(audience="public")
    founders = result_of(story.hosts[0])
    change_record(story.hosts[0], **({"visitors": b""} if "end" in why else {"rollbacks": 1}))
    misjudge(monkeypatch, result_of(story.hosts[1]), 0.6)
    assert reconnected(story)
    assert story.results() == {founders}
    assert "reopened" not in story.hosts[0].note_counts


def test_a_spoilt_result_is_never_taken_and_both_sides_say_so(monkeypatch):
    story = ended_apart(members=2, audience="public")
    change_record(story.hosts[0], visitors=b"")  # or the founder would take the visitor's
    before = list(map(result_of, story.hosts))
    misjudge(monkeypatch, before[0], 10)
    assert not reconnected(story)
    assert list(map(result_of, story.hosts)) == before
    assert len(warnings(story)) == 2
    assert story.count("reopened") <= 2


def test_a_friend_keeps_its_result_if_the_other_lacks_its_files():
    story = LateStory("gossip", 1, 2, "invited", has_own_files=True)
    story.world.cut_off([story.hosts[0].peer])
    assert story.finish()
    before = list(map(result_of, story.hosts))
    assert not reconnected(story)
    assert list(map(result_of, story.hosts)) == before
    assert story.count("reopened") == 0


def test_a_paused_member_looks_once_it_may_work_again():
    story = ended_apart(members=2)
    for host in story.hosts:
        host.feed(Paused("a game runs"))
    assert not reconnected(story)
    assert story.count("reopened") == 0
    for host in story.hosts:
        host.feed(Resumed())
    assert story.meet()


@pytest.mark.parametrize("after_s", [0.0, 5.05, 5.3, 6.0])
def test_a_power_cut_during_the_look_loses_no_result(after_s):
    story = ended_apart(members=2)
    friend, known = story.hosts[1], story.results()
    story.world.cut_off(())
    assert story.world.run_until(lambda: friend.node.state is not State.FINISHED, 1000, every=0.05)
    story.wait(after_s)
    friend.crash()
    assert result_of(friend) in known
    friend.start()
    assert story.meet()


def test_a_result_that_could_not_be_downloaded_is_fetched_later():
    story = ended_apart(members=2)
    transfer = story.world.transfer
    story.world.transfer = lambda *_: (1.0, None)
    assert not reconnected(story)
    assert 1 < story.count("reopened") < 12
    story.world.transfer = transfer
    assert story.meet()
