"""`swarm succession`, `swarm owner` and `swarm vote`."""

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import Home
from p2ptrain.net.admission.succession import Motion, VoteAction, sign_vote
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.types import peer_text

OTHER, PEST = Identity.create(), Identity.create()


def rules(home: Home, *words: str) -> dict:
    return home.call("swarm", "succession", *words, "--json").json


def test_rules_are_off_until_asked_for_and_an_owner_brings_no_stewards(home: Home) -> None:
    home.found(task="digits")
    assert not rules(home)["on"]
    home.call("swarm", "owner", peer_text(OTHER.peer))
    assert (rules(home)["stewards"], rules(home)["owners"]) == (0, [peer_text(OTHER.peer)])
    for wrong in (["--stewards", "3"], ["--threshold", "2"], ["--after", "1s"], ["--off", "--keep", "1"]):
        assert home.call("swarm", "succession", *wrong).code != 0
    shown = rules(home, "--stewards", "3", "--after", "1d", "--in-order", "--yes")
    assert (shown["stewards"], shown["after_s"], shown["in_order"]) == (3, 86_400, True)
    old_key = home.folder.swarm_state().succession.standby
    assert rules(home, "--revoke-key", "--yes")["holds_key"]
    assert home.folder.swarm_state().peers == (old_key,)
    assert not rules(home, "--off")["on"]


def test_an_owner_agrees_to_a_motion(home: Home) -> None:
    home.found(task="digits")
    rules(home, "--on", "--yes")
    folder, signed = home.folder, home.folder.swarm_state().succession
    owned = replace(
        signed, founder=bytes(32), since=0, owners=(folder.identity().peer, OTHER.peer), threshold=2
    )
    folder.decide(lambda state: replace(state, succession=owned))
    folder.save_votes([sign_vote(OTHER, folder.swarm, Motion(VoteAction.REVOKE, PEST.peer), signed.since)])
    home.call("swarm", "vote", rules(home)["motions"][0]["id"], "--yes")
    assert rules(home)["revoked"] == [peer_text(PEST.peer)]


@pytest.mark.parametrize("name", ["standby", "votes", "own-votes"])
def test_a_damaged_file_is_named(home: Home, name: str) -> None:
    home.found(task="digits")
    (home.folder.path / name).write_bytes(b"\x93damaged")
    assert f"{name} is damaged" in home.call("swarm", "succession").err
