"""What `top` lets the user do with the run and its model, and that nothing is cut off or done unasked."""

from threading import Event

import pytest
from msgspec.structs import replace

from lab.tui.made import FakeNode, fortnight
from p2ptrain.control.api import Invited, Manners
from p2ptrain.protocol.types import TURN
from p2ptrain.strategies.diloco.history import status as sentences
from p2ptrain.tui.app import Top
from p2ptrain.tui.connection import Disconnected
from tests.tui.showing import opened, press, seen, shows

SWARM = "a" * 64
(FRAME,) = fortnight(seconds=1)
OWN, *_, FAILING = FRAME.status.account.members


def changed(**fields):
    return [replace(FRAME, status=replace(FRAME.status, **fields))]


def words(screen):
    return " ".join(screen.replace("│", " ").split())


def paused(reason, state="paused"):
    return changed(
        node=replace(FRAME.status.node, state="paused", until="run `p2ptrain resume` to continue"),
        manners=Manners(reason, "it has a reason"),
        account=replace(FRAME.status.account, members=(replace(OWN, state=state),)),
    )


@pytest.mark.parametrize(
    ("frames", "keys", "command"),
    [
        ([FRAME], ["F", "3", "h", "enter"], ("swarm", "finish", "--swarm", SWARM, "--by=3h")),
        ([FRAME], ["R", "1"], ("swarm", "restore", "--swarm", SWARM, "3fa85f64")),
        ([FRAME], ["2", "ctrl+home", "down", "X"], ("swarm", "revoke", "--swarm", SWARM, FAILING.peer)),
        (paused("user", "unagreed"), ["p"], ("resume",)),
    ],
    ids=["finish", "restore", "revoke", "stage"],
)
async def test_a_decision_is_made_only_after_a_yes(frames, keys, command):
    node = FakeNode()
    async with opened(frames, node=node) as pilot:
        for answer in ("n", "escape", "y"):
            await press(pilot, *keys[:-1])
            await pilot.press(keys[-1])
            assert "more lines" in await shows(pilot, "Go on?   y yes   n no")
            await pilot.press("enter")
            shown = await press(pilot, answer)
            assert (command in node.asked) == ("it is done" in shown) == (answer == "y")


async def test_the_first_invite_waits_until_the_user_has_seen_what_leaves():
    node = FakeNode()
    node.must_ask_before_inviting = lambda _: True
    node.invite = lambda _: (
        node.asked.append("invite") or Invited("p2pt1abc", "bard", "2027-01-01T00:00:00Z", 20)
    )
    async with opened([FRAME], node=node) as pilot:
        for answer in ("n", "y"):
            await pilot.press("i")
            await shows(pilot, "Go on?")
            assert not node.asked
            await press(pilot, answer)
        await shows(pilot, "p2pt1abc")
    assert node.asked == [("privacy", "--ask", SWARM), "invite"]


async def test_only_the_founder_has_those_keys():
    async with opened(fortnight(is_founder=False), node=FakeNode()) as pilot:
        before = await press(pilot, "2", "down")
        assert await press(pilot, "F", "R", "X") == before


async def test_an_export_overwrites_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "model-gguf").mkdir()
    node = FakeNode()
    async with opened([FRAME], node=node) as pilot:
        assert "not in use" in await press(pilot, "e", "1", "enter")
        await pilot.press("end", "2", "enter")
        await shows(pilot, "y yes")
        await press(pilot, "y")
    assert node.asked == [("export", SWARM, "-o", str(tmp_path / "model-gguf2"), "--as", "gguf")]


async def test_a_chat_keeps_its_turns_and_other_screens_work_while_the_model_writes():
    node, may_reply = FakeNode(), Event()
    sample = node.sample
    node.sample = lambda prompt: may_reply.wait(120) and sample(prompt)
    async with opened([FRAME], node=node) as pilot:
        await pilot.press("v", "q", "1", "enter")
        assert "Your work reached" in await shows(pilot, "the model is writing")
        await pilot.press("escape")
        await shows(pilot, "the model: loss")
        may_reply.set()
        assert "reply 1 [b]·" in await press(pilot, "v")
        await press(pilot, "b", "enter", *"/clear", "enter", "c", "enter")
    assert [one.split(TURN)[1::2] for one in node.asked] == [["q1"], ["q1", "b"], ["c"]]


async def test_without_a_trainer_the_chat_loads_the_model():
    node = FakeNode()
    async with opened(changed(trainer_pid=None), node=node) as pilot:
        await press(pilot, "v", "a", "enter")
    assert node.asked == [("try", "-q", "--", SWARM, f"{TURN}a")]


async def test_a_warning_is_shown_whole_or_counted():
    warnings = sentences.NOT_TAKEN, sentences.RESTS, sentences.CANNOT_KNOW, sentences.ON_PROBATION
    async with opened(changed(warnings=warnings)) as pilot:
        shown = words(seen(pilot))
        assert f"{warnings[0]} d doctor ▲ {warnings[1]} 6 settings" in shown
        assert "2 more warnings ! read all" in shown
        assert warnings[3] in words(await press(pilot, "exclamation_mark"))


@pytest.mark.parametrize(("reason", "key"), [("user", "p resume"), ("battery", "6 settings")])
async def test_a_pause_names_the_key_that_can_end_it(reason, key):
    async with opened(paused(reason)) as pilot:
        assert f"it has a reason   {key}" in seen(pilot)


async def test_escape_leaves_the_settings_usable():
    async with opened([FRAME], node=FakeNode()) as pilot:
        assert "none: always" in await press(pilot, "6", "escape", "down")


async def test_a_server_that_waits_for_its_founder_is_not_started_again():
    async def waiting():
        yield Disconnected("this server is waiting for its founder", "a hint", is_running=True)

    node = FakeNode()
    async with Top(waiting(), node).run_test(size=(80, 24)) as pilot:
        assert "p2ptrain is running" in await press(pilot, "enter")
    assert node.asked == []


@pytest.mark.parametrize(
    "race", ["heat 2 of 3, checking the leader's weights", "chose 0.112 times the given learning rate: 0.056"]
)
async def test_the_overview_shows_the_race_and_its_result(race):
    async with opened(changed(node=replace(FRAME.status.node, race=race)), (80, 24)) as pilot:
        assert f"Race: {race}" in seen(pilot)
