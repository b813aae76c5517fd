"""Real daemons solve a head: what people are told, a new class, a withdrawal, and the exports."""

import pytest

from tests.cli.friends import said, solved_from
from tests.own_files import own_cache, write_pictures, write_resnet, write_table

pytestmark = pytest.mark.usefixtures(own_cache.__name__, "forked_trainers")


@pytest.fixture
def founding(tmp_path):
    photos = write_pictures(tmp_path / "ours", ["red", "blue"], 20)
    return "--data", photos, f"--set=model={write_resnet(tmp_path / 'resnet')}", "--set=size=32"


def accuracy(home, photos):
    return home.call("evaluate", "--data", photos, "--json").json["accuracy"]


def test_a_friend_brings_a_class_and_takes_it_back(homes, founding, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    theirs = write_pictures(tmp_path / "theirs", ["green"], 20)
    founder.found(*founding, "--set=freeze=true", "--steps=50", task="pictures")
    said(founder, "swarm", "add", "--class=green", "--yes")
    assert "keep a summary of your pictures" in said(founder, "privacy")
    founder.start()
    assert solved_from(founder, 1).node.steps == 0

    joined = said(friend, "join", founder.invite(), "--yes", "--data", theirs)
    assert "keep a summary of your pictures" in joined
    friend.start()
    for home in (founder, friend):
        solved_from(home, 2)
    assert "the head solved from the pictures of 2 members" in said(founder, "status")
    assert accuracy(founder, theirs) == accuracy(friend, founding[1]) == 1.0
    assert friend.now().scorecard.gain.alone == 1.0  # it has one class
    listed = friend.call("swarm", "summaries", "--json").json["summaries"]
    assert sorted(one["pictures"] for one in listed) == [14, 28]
    assert "did not create" in friend.call("swarm", "summaries", "drop", founder.now().peer[:8]).err

    # A command does not wait for a daemon to carry out a decision.
    peer = friend.now().peer[:8]
    said(founder, "stop")
    said(founder, "swarm", "summaries", "drop", peer)
    assert accuracy(founder, theirs) == 0.0
    said(founder, "swarm", "summaries", "drop", peer, "--undo")
    assert accuracy(founder, theirs) == 1.0

    said(friend, "swarm", "summaries", "withdraw")
    solved_from(friend, 1)
    assert "pictures of 1 member" in said(founder, "export", "--as=timm", "-o", tmp_path / "exported")
    assert accuracy(founder, theirs) == 0.0
    assert "withdrawn" in said(founder, "swarm", "summaries")
    said(friend, "stop")
    said(friend, "replay", friend.folder.journal)


@pytest.mark.parametrize(
    ("options", "head"),
    [
        ((), "solved"),
        (("--set=head=trained",), "trained"),
        (("--strategy=federated",), None),
    ],
)
def test_a_new_swarm_solves_its_head_unless_the_founder_has_chosen_otherwise(home, founding, options, head):
    home.found(*founding, *options, task="pictures")
    assert home.folder.manifest().task_config.get("head") == head


def test_a_solved_head_is_refused_with_another_strategy(home, founding):
    refused = home.call(
        "swarm", "create", "--task=pictures", *founding, "--set=head=solved", "--strategy=diloco"
    )
    assert (refused.code, "leave out `head`" in refused.err) == (2, True)


def test_invite_and_join_say_that_friends_with_tables_must_meet(homes, tmp_path):
    founder, table = homes("founder"), write_table(tmp_path / "ours.csv")
    founder.found("--data", table, "--set=target=churned", task="table")
    founder.start("start", "--paused")
    told = [said(founder, "invite"), said(founder, "invite", "--message")]
    told.append(said(homes("friend"), "join", founder.invite(), "--yes", "--data", table))
    assert all("only while they are online together" in one for one in told)
    assert "has no summaries" in founder.call("swarm", "summaries").err
