"""Two real daemons with different files: new classes, a late friend, and the scores that people see."""

import re

import pytest

from lab.own_files import other_customers, own_cache, write_pictures, write_story, write_table

pytestmark = pytest.mark.usefixtures(own_cache.__name__, "forked_trainers")


def succeeds(home, *args):
    outcome = home.call(*args)
    assert outcome.code == 0, outcome.err
    return outcome


def has_common_result(status):
    overall = status.node.overall
    return status.node.test_loss is not None and overall and (overall.members, overall.earlier) == (2, 0)


def test_a_friend_brings_new_classes_once_the_founder_agrees(homes, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    ours = write_pictures(tmp_path / "ours", ["red", "blue"], 30)
    theirs = write_pictures(tmp_path / "theirs", ["green", "yellow"], 30)
    founder.found("--data", ours, "--set", "size=16", "--steps", "300", task="pictures")
    founder.start()
    founder.until(lambda status: status.node.test_loss is not None, "it does not finish", 240)

    joining = "join", founder.invite(), "--yes", "--data", theirs
    refused = friend.call(*joining)
    assert refused.code == 2
    assert "members learn how many examples you have" in refused.err
    request = re.search(r"p2ptrain swarm add (p2padd1\w+)", refused.err)[1]
    assert founder.call("swarm", "add", request, stdin="n\n").code != 0
    assert founder.folder.stage() == 1

    succeeds(founder, "pause")
    assert "the classes green, yellow" in succeeds(founder, "swarm", "add", request, "--yes").err
    assert "already" in succeeds(founder, "swarm", "add", "--class", "GREEN").err
    assert founder.folder.manifest().task_config["start"]
    succeeds(friend, *joining)
    assert "did not create" in friend.call("swarm", "add", "--class", "pink", "--yes").err
    friend.start()
    founder.until(lambda status: any(one.connected for one in status.node.peers), "they do not meet")
    succeeds(founder, "resume")
    for home, others in ((founder, theirs), (friend, ours)):
        home.until(has_common_result, "there is no overall score", 240)
        assert succeeds(home, "evaluate", "--data", others, "--json").json["accuracy"] > 0.9
    shown = succeeds(founder, "status").out
    assert re.search(r"your held-out data: loss .*\n  overall +loss .* on both members' held-out data", shown)
    assert "on your own test data" in shown


def test_a_founder_that_has_stopped_trains_on_when_a_friend_comes(homes, tmp_path, shorten):
    shorten("node.early_stopping.PATIENCE_S", 0.1)
    shorten("node.early_stopping.PATIENCE_STEPS", 200)
    shorten("node.early_stopping.PATIENCE_REPORTS", 4)
    shorten("node.early_stopping.IMPROVEMENT", 2.0)
    founder, friend = homes("founder"), homes("friend")
    ours = write_table(tmp_path / "ours.csv")
    founder.found("--data", ours, "--set", "target=churned", "--steps", "0", task="table")
    founder.start()
    alone = founder.until(lambda status: status.node.test_loss is not None, "it does not stop", 240)

    theirs = write_table(tmp_path / "theirs.csv", other_customers())
    assert "the columns calls" in succeeds(friend, "join", founder.invite(), "--yes", "--data", theirs).err
    friend.start()
    friend.until(lambda status: "Gold" in str(status.warnings), "it is not warned")
    for home in (founder, friend):
        home.until(has_common_result, "there is no overall score", 240)
    assert founder.now().node.step > alone.node.step
    losses = [
        succeeds(home, "evaluate", "--common", "--data", theirs, "--json").json["loss"]
        for home in (founder, friend)
    ]
    assert losses[0] == losses[1]

    command = succeeds(friend, "swarm", "add").out.split()
    succeeds(founder, *command[1:], "--yes")
    friend.until(lambda status: "more of your columns" in status.node.reason, "it is not asked")
    succeeds(friend, "resume", "--yes")
    friend.until(lambda status: status.progress.stage == 2 and status.node.step, "it does not train")
    assert "lacks nothing" in succeeds(friend, "swarm", "add").err


@pytest.mark.parametrize(
    ("options", "learns_from_all"),
    [
        ((), True),
        (("--objective", "own"), False),
        (("--set", "unlike=1"), False),
    ],
)
def test_a_new_swarm_learns_from_all_unless_told_otherwise(home, tmp_path, options, learns_from_all):
    home.found("--data", write_story(tmp_path / "story.txt"), *options, task="text")
    assert home.folder.manifest().learns_from_all == learns_from_all


@pytest.mark.parametrize("strategy", ["restart", "polytope"])
def test_a_search_is_refused_for_different_files(home, tmp_path, strategy):
    create = (
        "swarm",
        "create",
        "--task=text",
        "--data",
        write_story(tmp_path / "a.txt"),
        "--strategy",
        strategy,
    )
    refused = home.call(*create)
    assert (refused.code != 0, "--objective own" in refused.err) == (True, True)
    succeeds(home, *create, "--set=data=same")


def test_a_strategy_that_cannot_learn_from_all_says_so(home):
    create = "swarm", "create", "--task", "digits", "--parts", "4", "--strategy", "allreduce"
    assert "judge weights by their own data" in succeeds(home, *create, "--skew", "0.1").err
    assert "own data" not in succeeds(home, *create).err


def test_friends_with_their_own_texts_get_a_groups_plan(home, tmp_path):
    story = write_story(tmp_path / "story.txt", lines=20_000)
    create = "swarm", "create", "--task", "text", "--data", story, "--people", "4", "--yes"
    assert "each member brings about as much as you" in succeeds(home, *create).err
    assert "needs one model for all" in home.call(*create, "--objective", "own").err
    own = home.folder.manifest()
    assert own.learns_from_all
    assert own.has_history
    succeeds(home, *create, "--share-data")
    assert own.tokens == pytest.approx(4 * home.folder.manifest().tokens, rel=0.15)
