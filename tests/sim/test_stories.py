"""Whatever happens to a swarm of friends, the model that each exports has the figures that it showed."""

import pytest

from lab.own_files import own_cache  # noqa: F401
from tests.helpers import first_of
from tests.sim.stories import Story, score, tell

all_three = pytest.mark.parametrize("strategy", ["gossip", "federated", "diloco"])


@all_three
@pytest.mark.parametrize("seed", first_of(range(1, 41), 5))
def test_members_end_with_one_model_that_has_the_figures_that_were_shown(strategy, seed, tmp_path):
    tell(strategy, seed, tmp_path)


@pytest.mark.parametrize("seed", [51, 66], ids=["blobs left by a crash", "an overwritten snapshot"])
def test_rare_stories_of_gossip(seed, tmp_path):
    tell("gossip", seed, tmp_path)


@all_three
def test_the_export_still_knows_the_classes_of_a_friend_who_has_left(strategy, tmp_path):
    story = Story(strategy, 1, tmp_path, members=2, steps=1200)
    founder, leaver = story.hosts
    story.wait(40)
    story.leave(leaver)
    assert story.finish()
    story.wait(20)
    view, theirs = founder.node.view(story.world.now), leaver.learner.data["test"]
    assert score(story.check(founder), theirs)[0] < score(founder.learner.export("--last"), theirs)[0]
    assert score(story.check(founder), theirs)[1] > 0.9
    assert view.overall.members == 2
    assert "a member was away" in view.reason
    assert not founder.node.warnings()


@all_three
def test_a_ban_discards_no_best_weights(strategy, tmp_path):
    story = Story(strategy, 2, tmp_path)
    founder = story.hosts[0]
    story.wait(60)
    before = score(story.check(founder), founder.learner.data["validation"])[0]
    kept = founder.node.context.result.best
    story.ban(story.hosts[2])
    story.wait(1)
    assert founder.node.context.result.best.offer == kept.offer
    assert score(story.check(founder), founder.learner.data["validation"])[0] == pytest.approx(before)


@all_three
def test_a_home_without_the_record_has_its_best_weights(strategy, tmp_path):
    """Versions before 0.5.0 have left the same checkpoint and blobs, and nothing else."""
    story = Story(strategy, 1, tmp_path, members=2)
    founder, leaver = story.hosts
    story.wait(40)
    story.leave(leaver)
    story.wait(25)
    story.leave(founder)
    friend = founder.learner
    best, last = (score(friend.export(*flags), leaver.learner.data["test"]) for flags in ([], ["--last"]))
    assert best != last
    (friend.folder.path / "result").unlink()
    assert score(friend.export(), leaver.learner.data["test"]) == best


def test_a_member_that_comes_after_a_history_has_ended_takes_its_result(tmp_path):
    tell("diloco", 191, tmp_path)
