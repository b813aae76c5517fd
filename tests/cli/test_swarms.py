"""`publish`, `unpublish` and `swarms`: from a founder's decision to a stranger's list."""

import json
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import Home
from p2ptrain.cli.commands.invite import invite_message
from p2ptrain.net.admission import swarm_list
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.invite_link import read_invitation
from p2ptrain.net.admission.swarm_list import (
    ListEntry,
    own_list,
    read_list,
    sighting,
    sign_listing,
    write_list,
)
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system.installation import SYSTEMS, install_command, source_url
from p2ptrain.trainer.file_tasks import with_traits
from tests.daemon.conftest import MakeHome
from tests.net.web_site import WebSite

PAGE = "https://swarm.example/net"
WRITER = Identity.create()


def publish(home: Home, *args: str) -> Any:
    outcome = home.call("publish", "--yes", *args, "--json")
    assert outcome.code == 0, outcome.err
    return outcome.json


@pytest.fixture
def founder(homes: MakeHome) -> Home:
    founder = homes("founder")
    founder.found(task="digits")
    publish(founder, "--list", "--about", "first", "--page", f"{PAGE}/")
    return founder


def served(founder: Home, days: int = 0) -> bytes:
    """Return the list that a bootstrap serves after some days."""
    return own_list(WRITER, founder.folder.swarm_state().listing, wall_clock() + timedelta(days), 3, ())


def abouts(home: Home, *args: object) -> list[str]:
    return sorted(one["about"] for one in home.call("swarms", *args, "--json").json["swarms"])


def test_nothing_is_published_without_consent_or_with_invalid_options(home: Home) -> None:
    home.found(task="digits")
    declined = home.call("publish", "-q", stdin="\n")
    assert (declined.code, "IP addresses" in declined.err) == (130, True)
    assert home.call("publish").code == 2
    for args in (["--about", "x" * 601], ["--page", "swarm.example"], ["--list", "--invite-only"]):
        assert home.call("publish", "--yes", *args).code == 2
    assert home.folder.state() == b""


def test_samples_of_unknown_data_and_listing_must_be_asked_for(home: Home, founder: Home) -> None:
    home.found()
    assert (publish(home)["samples"], publish(founder)["samples"]) == (False, True)
    home.call("unpublish", "--yes")
    assert home.folder.swarm_state().listing == b""


def test_publishing_again_keeps_the_link_and_the_other_options(founder: Home) -> None:
    first, second = publish(founder), publish(founder, "--licence", "MIT")
    assert second == first | {"licence": "MIT"}
    invite = decode_invite(first["link"])
    assert (invite.is_endless, invite.is_uncounted) == (True, True)


def test_scripts_get_the_word_and_people_a_message_that_follows_the_readme(founder: Home) -> None:
    assert founder.call("invite").out == f"{publish(founder)['link']}\n"
    word = founder.call("invite", "--uses=5").out
    assert word == decode_invite(word).encode() + "\n"
    message = founder.call("invite", "--message").out
    assert read_invitation(message).pages == (PAGE,)
    assert "works only on the computer" in message
    readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    for system in SYSTEMS:
        assert install_command(system, source=source_url()) in message
        assert f"`{install_command(system)}`" in readme
    assert founder.call("invite", "--role", "issuer", "--json").json["link"] is None


@pytest.mark.parametrize(
    ("settings", "present", "absent"),
    [
        ({"data": "own", "model": "base"}, ("[models]", "--data PATH"), "no data"),
        ({"data": "shared"}, ("no data", "ask the sender"), "--data"),
    ],
)
def test_the_message_says_what_a_stranger_needs(home, monkeypatch, settings, present, absent) -> None:
    monkeypatch.setattr("p2ptrain.cli.commands.invite.source_url", str)
    home.found()
    invite, folder = decode_invite(home.invite()), home.folder
    manifest = with_traits(Manifest(name="x", task="text", task_config={"schema": "blob:0", **settings}))
    monkeypatch.setattr(folder, "manifest", lambda: manifest)
    message = invite_message(folder, invite, None)
    assert all(words in message for words in present)
    assert absent not in message
    assert decode_invite(message) == invite


def test_unpublishing_revokes_all_public_invites_and_no_private_one(founder: Home) -> None:
    founder.invite("--public")
    founder.invite("--uses=5")
    assert founder.folder.swarm_state().succession is not None
    assert founder.call("unpublish", "--yes").code == 0
    invites = founder.call("invite", "list", "--json").json["invites"]
    assert [one["state"] for one in invites] == ["open", "revoked", "revoked"]
    assert founder.folder.swarm_state().profile is None
    assert founder.folder.swarm_state().succession is None


def test_a_list_is_remembered_survives_its_host_and_can_be_forgotten(
    founder: Home, home: Home, site: WebSite
) -> None:
    assert home.call("swarms", "--from", site.url).code == 6
    assert home.call("swarms", "--json").json["sources"] == []
    site.replies["/swarms.json"] = served(founder)
    link = publish(founder)["link"].replace(PAGE, site.url).replace("#", "%23")
    assert abouts(home, "--from", link) == ["first"]
    assert "p2pt1" not in str(site.requests)
    site.replies.clear()
    assert abouts(home) == ["first"]
    assert abouts(home, "--forget", site.url) == []


def test_anyone_merges_lists_and_the_newest_listing_wins(
    founder: Home, homes: MakeHome, tmp_path: Path
) -> None:
    old, new, merged = (tmp_path / name for name in ("old", "new", "merged"))
    founder.call("swarms", "--write", old)
    publish(founder, "--about", "second")
    founder.call("swarms", "--write", new)
    keeper, reader = homes("keeper"), homes("reader")
    keeper.found(task="digits")
    publish(keeper, "--list", "--about", "other")
    keeper.call("swarms", "--from", new, "--from", old, "--write", merged)
    assert abouts(reader, "--from", old, "--from", merged) == ["other", "second"]
    assert abouts(reader, "--without", keeper.folder.path.name) == ["second"]
    founder.call("unpublish", "--yes")
    founder.call("swarms", "--write", new)
    keeper.call("swarms", "--write", merged)
    assert abouts(reader) == ["other"]


@pytest.mark.parametrize(
    "how",
    ["unpublish --yes", "publish --yes --no-list", "publish --yes --invite-only", "invite revoke {link}"],
)
def test_a_withdrawn_listing_cannot_be_replayed(how: str, founder: Home, home: Home, tmp_path: Path) -> None:
    file, old = tmp_path / "list", founder.folder.swarm_state().listing
    assert founder.call(*how.format(**publish(founder)).split()).code == 0
    for listing in (founder.folder.swarm_state().listing, b"", old):
        file.write_bytes(own_list(WRITER, listing, wall_clock(), 1, ()))
        assert abouts(home, "--from", file) == []
    assert "withdrawn" in home.call("join", founder.folder.path.name, "--yes").err
    publish(founder, "--open", "--list", "--about", "first")
    file.write_bytes(served(founder))
    assert abouts(home) == ["first"]


def test_a_listing_outlives_its_founder_while_members_see_the_swarm(
    founder: Home, home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "list"
    file.write_bytes(served(founder))
    monkeypatch.setattr("p2ptrain.cli.commands.swarms.wall_clock", lambda: wall_clock() + timedelta(1000))
    assert (abouts(home, "--from", file), abouts(home, "--all")) == ([], ["first"])
    file.write_bytes(served(founder, days=999))
    assert abouts(home) == ["first"]


def test_a_reformatted_list_stays_valid(founder: Home) -> None:
    data, now = served(founder), wall_clock()
    formatted = json.dumps(json.loads(data), indent=2, sort_keys=True).encode("utf-8-sig")
    assert read_list(formatted, now) == read_list(data, now)


def test_forged_entries_spoil_no_others(founder: Home) -> None:
    now = wall_clock()
    (true,) = sighting(founder.folder.swarm_state().listing, now, 1, ())
    false = [
        ListEntry(true.entry.listing.replace(b"first", b"worst")),
        ListEntry(sign_listing(Root.create(now), true.listing, b"", now)),
        replace(true.entry, seen=true.seen + 10**6),
        replace(true.entry, online=-1),
    ]
    read = read_list(write_list(WRITER, [*(replace(true, entry=one) for one in false), true], now), now)
    assert (read.swarms, read.rejected) == ([true], len(false))


def test_a_false_list_does_not_replace_the_last_copy(founder: Home, home: Home, tmp_path: Path) -> None:
    file, now = tmp_path / "list", wall_clock()
    file.write_bytes(served(founder))
    home.call("swarms", "--from", file)
    for problem, data in {
        "changed after": served(founder).replace(b'"online":3', b'"online":9'),
        "instead of": write_list(Identity.create(), [], now),
        "older": write_list(WRITER, [], now - timedelta(1)),
        "future": write_list(WRITER, [], now + timedelta(9)),
        "larger": bytes(swarm_list.LIST_BYTES_MAX + 1),
        "newer p2ptrain": b'{"format": 2}',
        "not a list": b"\xff",
    }.items():
        file.write_bytes(data)
        outcome = home.call("swarms")
        assert (problem in outcome.err, "first" in outcome.out) == (True, True), problem
    next((home.home / "lists").iterdir()).write_bytes(b"\xc1")
    assert "damaged" in home.call("swarms").err


def test_too_many_entries_are_refused(founder: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    now = wall_clock()
    many = sighting(founder.folder.swarm_state().listing, now, 1, ()) * (swarm_list.ENTRIES_MAX + 1)
    monkeypatch.setattr(swarm_list, "ENTRIES_MAX", len(many))
    with pytest.raises(ConfigError, match="up to"):
        read_list(write_list(WRITER, many, now), now)


def test_a_founders_text_stays_text(founder: Home, home: Home, tmp_path: Path) -> None:
    now, state, text = wall_clock(), founder.folder.swarm_state(), "a\x1b]0;x\x07\nb\u202e"
    profile = replace(state.profile, about=text, licence=text, pages=("http://a/$(id)",))
    listing = sign_listing(founder.folder.root(), swarm_list.Listing(0, text, text, text, profile), b"", now)
    (tmp_path / "swarms.json").write_bytes(own_list(WRITER, listing, now, 1, ()))
    lines = home.call("swarms", "--from", tmp_path).out.splitlines()
    assert len(lines) == 3
    assert all(line.isprintable() and "$" not in line for line in lines)
