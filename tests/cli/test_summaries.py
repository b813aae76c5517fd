"""Real daemons solve a head: what people are told, a new class, a withdrawal, and the exports."""

import pytest
from safetensors.numpy import load_file

from lab.daemon.helpers import until
from lab.own_files import own_cache, write_pictures, write_resnet, write_table
from p2ptrain.home.summaries import SummaryStore
from tests.cli.friends import said, solved_from
from tests.tasks.table_files import KINDS, kinds_of_rows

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
    assert all("without one, they must be online together" in one for one in told)
    assert "clusters of 10 rows or more" in said(founder, "privacy")


def test_friends_with_tables_who_never_meet_end_with_one_model_of_both(homes, tmp_path):
    founder, friend, server = homes("founder"), homes("friend"), homes("server")
    shares = {"ours": [1, 1, 0, 0], "theirs": [0, 0, 1, 1], "all": [1, 1, 1, 1]}
    ours, theirs, both = (
        write_table(tmp_path / f"{name}.csv", kinds_of_rows(one)) for name, one in shares.items()
    )
    founder.found("--data", ours, "--set=target=kind", f"--set=classes={KINDS}", "--steps=200", task="table")
    founder.start()
    founder.until(lambda status: status.node.state == "finished", "it does not finish", 240)
    assert not authors_at(founder), "a summary has left without a server"
    server.start("bootstrap", founder.invite("--role=issuer"))
    until(lambda: authors_at(server) == 1, "the server gets no summary")
    said(friend, "join", founder.invite(), "--yes", "--data", theirs, "--no-start")
    said(founder, "stop")

    friend.start()
    friend.until(lambda status: status.node.state == "finished", "it does not finish", 240)
    until(lambda: authors_at(server) == 2, "the server gets no second summary")
    said(friend, "stop")
    for home in (friend, founder):  # the founder's export asks the server
        assert "summaries of 2 members" in said(home, "export", "-o", tmp_path / f"{home.name}.safetensors")
        assert accuracy(home, both) > 0.9
    assert len({load_file(one)["last.bias"].tobytes() for one in tmp_path.glob("*.safetensors")}) == 1


def authors_at(home):
    return len(SummaryStore(home.folder).entries)


def test_a_lone_member_gets_a_head_that_has_learnt_its_held_out_subfolders(home, founding, tmp_path):
    for at, file in enumerate(sorted(founding[1].glob("*/*"))):
        (file.parent / f"object-{at % 5}").mkdir(exist_ok=True)
        file.rename(file.parent / f"object-{at % 5}" / file.name)
    home.found(*founding, "--set=freeze=true", task="pictures")
    home.start()
    solved_from(home, 1)
    whole, common = (tmp_path / f"{name}.safetensors" for name in ("whole", "common"))
    assert "learnt the held-out pictures" in said(home, "export", "-o", whole)
    assert "learnt the held-out pictures" not in said(home, "export", "--common", "-o", common)
    assert any((one != load_file(common)[name]).any() for name, one in load_file(whole).items())
