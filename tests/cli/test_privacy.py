"""What the commands show and ask before anything leaves of private files, and what they leave behind."""

import re
import stat
import sys
from contextlib import suppress

import pytest
from msgspec.structs import replace

from lab.daemon.helpers import until
from lab.own_files import orders, own_cache, people, records, write_table
from lab.tasks.language_models import write_records
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.data.personal import rules
from p2ptrain.data.storage import supply
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.operations.privacy import disclosure, replacing
from p2ptrain.planning.stage import read_anew
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.system import caches
from tests.cli.short_runs import TINY, finishes

pytestmark = pytest.mark.usefixtures(own_cache.__name__, "forked_trainers")

(KIM,) = people(1)
SIGNATURE = f"{KIM.name} of {KIM.street}"
SCREEN = "what leaves this computer"


def write_letters(file):
    letters = [f"{one}\n{SIGNATURE}\nwrite to {KIM.email}" for one in records(200)]
    return write_records(file, [{"text": one, "notes": one.upper()} for one in letters])


@pytest.fixture
def writer(homes, tmp_path):
    home = homes("writer")
    home.found("--data", write_letters(tmp_path / "a.jsonl"), *TINY, "--set=field=text", task="text")
    return home


@pytest.fixture
def shop(homes, tmp_path):
    """Its column `x` has surnames, which nothing tells from other words."""
    head, *rows = orders(people(80))
    table = [["x", *head], *([row[0].split()[1], *row] for row in rows)]
    home = homes("shop")
    home.found("--data", write_table(tmp_path / "a.csv", table), "--set=target=late", task="table")
    return home


@pytest.mark.parametrize("command", [["invite"], ["swarm", "visible"], ["publish"], ["privacy", "--ask"]])
def test_the_founder_sees_every_category_and_is_asked_once(shop, command):
    declined = shop.call(*command, stdin="n\n")
    assert declined.code != 0
    assert all(one.name.split()[1] in declined.err for one in people(80))
    assert len(declined.err.partition(SCREEN)[2].splitlines()) < 25
    folder = shop.folder
    assert not any([folder.visible, folder.swarm_state().profile, (folder.path / "invites").exists()])

    assert shop.call(*command, stdin="y\n").code == 0
    again = shop.call("invite", stdin="n\n")
    assert (again.code, SCREEN in again.err) == (0, False)


def test_a_script_is_shown_the_screen_and_goes_on(writer):
    invited = writer.call("invite")
    assert invited.out.startswith("p2pt1")
    assert re.search(r"(19\d|200) times: write to \[email]", invited.err)
    # So long a line is taken out of the training text, since held-out letters have it.
    assert re.search(rf" \d\d times: {SIGNATURE}", invited.err)
    assert "200 e-mail addresses, 0 phone numbers, 0 keys" in invited.err


def test_nobody_is_asked_about_public_data(home):
    home.found()
    assert SCREEN not in home.call("invite", stdin="n\n").err


def test_a_long_screen_is_cut_and_the_command_shows_all(homes, tmp_path):
    home = homes()
    table = [[*"abcdefghij", "late"]]
    table += [[*(f"kind {column}{row % 90}" for column in "abcdefghij"), str(row % 2)] for row in range(900)]
    home.found("--data", write_table(tmp_path / "a.csv", table), "--set=target=late", task="table")
    short = home.call("invite").err
    assert "more" in short
    assert len(short.splitlines()) < 60
    whole = home.call("privacy").out
    assert all(cell in whole for row in table[1:] for cell in row[:-1])
    assert len(home.call("privacy", "--json").json["categories"]["j"]) == 90


def test_a_member_adds_words_or_turns_replacing_off(homes, tmp_path):
    home = homes()
    home.call("config", "set", "privacy.words", f"{KIM.name.lower()}, {KIM.street}")
    settings = "--set=size=140k", "--set=context=32"
    made = home.call(
        "swarm", "create", "--task=text", "--data", write_letters(tmp_path / "a.jsonl"), *settings
    )
    assert "replaced 200 e-mail addresses, 0 phone numbers, 0 keys, 400 words of your own" in made.err
    shown = home.call("privacy", "--json").json
    assert [200, "[private] of [private]"] in shown["repeated"]
    assert "queen" in shown["words"]
    assert KIM.name.split()[0] not in shown["words"]

    home.call("config", "set", "privacy.replace", "false")
    assert [200, f"write to {KIM.email}"] in home.call("privacy", "--json").json["repeated"]


def test_a_membership_that_never_had_rules_gets_them(writer):
    writer.folder.drop_inventory()
    (writer.folder.files / rules.FILE).unlink()
    assert KIM.email not in str(writer.call("privacy", "--json").json["repeated"])
    assert rules.read(writer.folder.files) == replacing.chosen(Home(writer.home))


def test_shared_text_has_no_details_either(homes, tmp_path):
    home = homes("sharer")
    assert home.call("config", "set", "privacy.words", KIM.street).code == 0
    letters = write_letters(tmp_path / "a.jsonl")
    home.found("--data", letters, *TINY, "--set=field=text", "--share-data", "--yes", task="text")
    shared = b""
    for file in home.folder.files.iterdir():
        with suppress(P2PTrainError):
            shared += supply.unpack(file.read_bytes())
    found = [one.encode() in shared for one in (KIM.name, "[email]", KIM.email, KIM.street)]
    assert found == [True, True, False, False]


def test_a_server_opens_a_swarm_of_private_files_only_when_told_to(shop):
    shop.start_paused()
    said = shop.call("publish", "--server", "127.0.0.1", "--yes", "--json").json
    assert ("#p2pt1" in said["link"], said["invite"]) == (True, "")
    assert shop.call("publish", "--open", "--yes").code == 0
    assert shop.folder.swarm_state().profile.invite


def test_a_backup_has_the_rules_and_the_consent(writer, homes, tmp_path):
    writer.invite()
    assert writer.call("config", "set", "privacy.words", "Mill Road").code == 0
    assert writer.call("privacy").code == 0
    assert writer.call("identity", "backup", tmp_path / "backup.zip").code == 0
    restored = homes("restored")
    assert restored.call("identity", "restore", tmp_path / "backup.zip").code == 0
    kept = rules.read(restored.folder.files)
    assert (kept.details, kept.words, kept) == (True, ("Mill Road",), rules.read(writer.folder.files))
    assert "Mill Road" in restored.call("config", "get", "privacy.words").out, "or `start` would drop it"
    assert consent.is_given(restored.folder)


def test_frequent_lines_are_found_in_bounded_memory(monkeypatch):
    monkeypatch.setattr(disclosure, "COUNTED_MAX", 50)
    pieces = (f"line number {at}\nline number {-at}\nyours sincerely\n----------\n" for at in range(1, 1000))
    assert disclosure.most_repeated(pieces) == [(999, "yours sincerely")]


def is_asked(status):
    return status.node.state == "paused" and "made public" in status.node.reason


@pytest.mark.parametrize("opening", [["publish", "--open", "--yes"], ["invite", "--public"]])
def test_a_swarm_opens_only_once_the_friend_has_agreed(shop, homes, tmp_path, opening):
    friend, stranger = homes("friend"), homes("stranger")
    joining = "--data", tmp_path / "a.csv", "--no-start"
    shop.start_paused()
    assert friend.call("join", shop.invite(), *joining, stdin="n\n").code != 0
    assert SCREEN in friend.call("join", shop.invite(), *joining, stdin="y\n").err
    (friend.folder.path / consent.FILE).unlink()  # as if it had joined before 0.5.0
    friend.trains()
    until(shop.folder.contacts, "the founder does not know the friend")
    assert shop.call("publish", "--invite-only", "--yes").code == 0

    refused = shop.call(*opening)
    assert refused.code != 0
    assert f"not agreed to make it public: {friend.name}" in " ".join(refused.err.split())
    assert "not agreed" in shop.call("publish", "--samples", "--yes").err
    assert not Invites(shop.folder).is_open_to_anyone()
    assert friend.call("privacy", "--allow-public").code == 0
    until(lambda: shop.call(*opening).code == 0, "the founder does not learn of it")
    friend.until(lambda _: friend.folder.swarm_state().openings, "the friend is not told")
    assert not is_asked(friend.now())

    assert "this swarm is public" in stranger.call("join", shop.invite("--public"), *joining, "--yes").err
    stranger.start()
    stranger.until(lambda status: status.node.step > 0, "it is asked again")


def test_a_friend_who_was_away_or_gives_other_files_is_asked(shop, homes, tmp_path):
    friend = homes("friend")
    shop.start_paused()
    friend.call("join", shop.invite(), "--data", tmp_path / "a.csv", "--yes")
    (other := tmp_path / "b.csv").write_bytes((tmp_path / "a.csv").read_bytes())
    declined = friend.call("start", "-d", "--data", other, stdin="n\n")
    assert (declined.code != 0, SCREEN in declined.err) == (True, True)
    assert friend.folder.own_data().path.endswith("a.csv")

    assert "not agreed" in shop.call("publish", "--yes").err
    shop.folder.decide(consent.opened)  # as a founder would that knew nothing of this friend
    shop.call("publish", "--invite-only", "--yes")
    friend.start()
    assert friend.until(is_asked, "it trains on").node.step == 0
    assert SCREEN in friend.call("resume", stdin="\n").err
    assert is_asked(friend.now())
    friend.call("resume", "--yes")
    friend.until(lambda status: status.node.state != "paused", "it stays paused")


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ({"field": "text"}, {"field": "notes"}, ["field"]),
        ({"field": "text"}, {}, ["field"]),
        ({}, {"train_on": "all", "splits": False}, ["splits", "train_on"]),
        ({}, {"data": "same"}, ["data"]),
        ({"train_on": "all", "splits": False}, {"context": 64}, []),
        ({"field": "text"}, {"field": "notes", "data": "shared"}, []),
    ],
)
def test_which_stages_read_more(before, after, named):
    first = Manifest(name="a", task="text")
    stages = [replace(first, task_config={"schema": "blob:", **one}) for one in (before, after)]
    assert read_anew(*stages) == named


def test_a_stage_that_reads_another_field_waits_and_the_model_stays_private(homes, tmp_path):
    founder, friend = homes("founder"), homes("friend")
    file = write_letters(tmp_path / "a.jsonl")
    founder.found("--data", file, *TINY, "--set=field=text", "--tokens=3k", task="text")
    founder.start()
    finishes(founder)
    friend.call("join", founder.invite(), "--data", file, "--yes")
    moved = founder.call("swarm", "next", "--set=field=notes", "--tokens=2k", "--yes")
    assert SIGNATURE.upper() in moved.err

    friend.start()
    paused = friend.until(lambda status: "more of your own files" in status.node.reason, "it is not asked")
    assert paused.node.step == 0
    asked = friend.call("resume").err
    assert "field=notes" in asked
    assert re.search(r"(19\d|200) times: WRITE TO \[email]", asked)
    friend.stop()

    finishes(founder, 2)
    (public := tmp_path / "public.txt").write_text("\n".join(records(300)), "utf-8")
    assert founder.call("swarm", "next", "--data", public, "--share-data", "--tokens=2k", "--yes").code == 0
    sample = founder.until(lambda it: it.progress.stage == 3 and it.sample, "there is no sample").sample
    assert "not agreed" in founder.call("publish", "--yes").err
    friend.call("privacy", "--allow-public")
    friend.start_paused()
    until(lambda: founder.call("publish", "--yes").code == 0, "the founder does not learn of it")
    friend.stop()
    assert not founder.call("publish", "--yes", "--json").json["samples"]
    assert "no samples" in founder.call("publish", "--samples", "--yes").err
    finishes(founder, 3)
    founder.until(lambda _: not founder.call("report", "-o", tmp_path / "r.html").code, "there is no report")
    assert sample.text.split("\n")[0][:30] not in (tmp_path / "r.html").read_text("utf-8")
    assert "<pre" not in (tmp_path / "r.html").read_text("utf-8")


def test_leaving_deletes_the_copies_and_says_who_keeps_the_model(writer, homes, tmp_path):
    def copies():
        files = filter(lambda one: one.is_file(), (*caches.path().rglob("*"), *friend.home.rglob("*")))
        return [one for one in files if SIGNATURE.encode() in one.read_bytes()]

    friend = homes("friend")
    writer.start_paused()
    friend.call("join", writer.invite(), "--data", tmp_path / "a.jsonl", "--yes")
    assert copies()
    said = friend.call("swarm", "leave", "test", "--yes").err
    assert "the other members keep the model, with all that it has learnt from you" in said
    assert not copies()


@pytest.mark.skipif(sys.platform == "win32", reason="a profile's folders are closed already")
def test_the_cache_of_an_earlier_version_is_closed_to_other_accounts():
    caches.path().mkdir(parents=True)
    caches.path().chmod(0o755)
    assert stat.S_IMODE(caches.folder().stat().st_mode) == 0o700
