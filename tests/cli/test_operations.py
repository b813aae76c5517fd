"""Operations work without a command line, and speak only through their front end."""

import pytest

from p2ptrain.home import snapshots
from p2ptrain.operations import frontend
from p2ptrain.operations.data.files import confirm_sharing
from p2ptrain.protocol.errors import ConfigError, ControlError
from p2ptrain.strategies.diloco.messages import Position, SnapshotOffer
from p2ptrain.strategies.diloco.state.catalogue import Catalogue, KeptSnapshot
from p2ptrain.tui.connection import Node


class Agreeing(frontend.Frontend):
    def __init__(self):
        self.heard = []

    def warn(self, text):
        self.heard.append(text)

    def confirm(self, question):
        self.heard.append(question)


def test_another_front_end_gets_the_terms_and_the_question_in_place_of_the_terminal(capsys):
    with frontend.using(other := Agreeing()):
        confirm_sharing("text", "diary.txt", yes=False)
    assert "diary.txt" in other.heard[0]
    assert other.heard[-1].endswith("?")
    assert capsys.readouterr() == ("", "")

    confirm_sharing("text", "diary.txt", yes=True)
    assert "diary.txt" in capsys.readouterr().err


def test_nothing_is_agreed_to_where_nobody_can_answer():
    with frontend.using(frontend.Frontend()), pytest.raises(ConfigError):
        confirm_sharing("text", "diary.txt", yes=False)


def node_of(home):
    path = home.folder.path.parents[1]
    return Node(path, path / "control.json")


def test_top_lists_the_snapshots_that_the_command_does(home):
    assert home.call("swarm", "create", "--task", "digits", "--strategy", "diloco").code == 0
    offer = SnapshotOffer(Position(9, bytes(range(32)), work=640), (), 1, (), ())
    snapshots.store(home.folder, Catalogue(kept=(KeptSnapshot(offer, 1.8e9),)).encode())
    (shown,) = node_of(home).snapshots(home.folder.swarm.hex())
    (listed,) = home.call("swarm", "snapshots", "--json").json["snapshots"]
    assert (shown.id, shown.examples) == (listed["id"], 640)


def test_top_learns_why_a_swarm_has_no_snapshots(home):
    home.found()
    with pytest.raises(ControlError, match="diloco"):
        node_of(home).snapshots(home.folder.swarm.hex())
