"""The key bindings, tested on recordings without a daemon."""

import asyncio
from collections.abc import AsyncIterator
from threading import Event

import pytest
from msgspec.structs import replace
from textual.events import Paste
from textual.pilot import Pilot

from lab.tui.made import GUEST, HOSTILE, FakeNode, frames
from p2ptrain.tui.app import Top
from p2ptrain.tui.connection import Disconnected, play
from p2ptrain.tui.widgets import SCREEN_NAMES, PeerTable
from tests.tui.showing import SIZES, opened, press, seen, shows

RECORDING = "this is a recording"
LARGE, _, SMALL = SIZES


@pytest.fixture
async def pilot(request: pytest.FixtureRequest) -> AsyncIterator[Pilot[None]]:
    async with opened(frames(peers=30, seconds=2), getattr(request, "param", SMALL)) as pilot:
        yield pilot


large = pytest.mark.parametrize("pilot", [LARGE], indirect=True, ids=["large"])


def title_row(shown: str) -> str:
    """Return the row with the first panel's title."""
    return shown.splitlines()[4]


async def test_peers_are_sorted_reversed_and_filtered(pilot: Pilot[None]) -> None:
    assert "31 of 31, by state ▲" in title_row(await press(pilot, "2"))
    assert "by peer ▲" in title_row(await press(pilot, "s"))
    shown = await press(pilot, "s", "s", "r")
    assert "by loss ▼" in title_row(shown)
    assert "3 of 31" in title_row(await press(pilot, "slash", *"lynx", "enter"))
    assert pilot.app.focused is pilot.app.screen.query_one(PeerTable)
    assert "31 of 31" in title_row(await press(pilot, "escape"))


@large
async def test_the_cursor_stays_with_its_peer(pilot: Pilot[None]) -> None:
    await press(pilot, "2", "j", "j", "down", "k")
    table = pilot.app.screen.query_one(PeerTable)
    assert table.cursor_row == 2
    selected = table.selected
    assert selected is not None
    for key in ("s", "s", "r", "s"):
        await press(pilot, key)
        assert table.selected is not None
        assert table.selected.peer == selected.peer
    assert selected.peer in seen(pilot)
    assert selected.peer not in await press(pilot, "enter")


@large
async def test_rows_that_scroll_into_view_are_rendered(pilot: Pilot[None]) -> None:
    shown = await press(pilot, "2", "ctrl+end")
    rows = [row for row in shown.splitlines() if "%" in row and "│" in row]
    assert len(rows) >= 20


async def test_only_peers_can_be_renamed(pilot: Pilot[None]) -> None:
    assert "rename" not in await press(pilot, "2", "n")
    assert "rename" in await press(pilot, "j", "n")
    assert RECORDING in await press(pilot, "f", "enter")
    assert "unban" in await press(pilot, "B")
    assert RECORDING in await press(pilot, "y")


async def test_charts_switch_metric_and_time_range(pilot: Pilot[None]) -> None:
    assert "─ loss 0" in title_row(await press(pilot, "3"))
    assert "accuracy" in title_row(await press(pilot, "l"))
    assert "last 6 h" in title_row(await press(pilot, "t"))
    shown = await press(pilot, "v")
    assert "try the model" in shown
    assert RECORDING in shown


async def test_logs_are_filtered_by_level_and_words(pilot: Pilot[None]) -> None:
    assert "info" in title_row(await press(pilot, "5"))
    shown = await press(pilot, "l")
    assert "warning" in title_row(shown)
    assert "too late" in shown
    assert "saved" not in shown
    assert "saved" in await press(pilot, "l", "l", "l")
    assert "too late" not in await press(pilot, "slash", "v", "enter")
    assert "too late" in await press(pilot, "escape", "w", "f")


@large
async def test_a_panel_is_maximised_and_restored(pilot: Pilot[None]) -> None:
    assert "events" not in await press(pilot, "z")
    assert "events" in await press(pilot, "z")
    assert "this computer" not in await press(pilot, "z")
    assert "this computer" in await press(pilot, "escape")


async def test_pausing_asks_how_long(pilot: Pilot[None]) -> None:
    assert "for 15 minutes" in await press(pilot, "p")
    assert "pause until" in await press(pilot, "4")
    assert "`x`" in await press(pilot, "x", "enter")
    assert RECORDING in await press(pilot, "backspace", *"7:30", "enter")
    assert "for 3 hours" not in await press(pilot, "p", "escape")


async def test_other_dialogs_open_and_close(pilot: Pilot[None]) -> None:
    titles = {"i": "invite others", "d": "doctor", "S": "stop p2ptrain?", "question_mark": "keys"}
    for key, title in titles.items():
        assert f"─ {title} ─" in await press(pilot, key)
        assert f"─ {title} ─" not in await press(pilot, "escape")
    assert RECORDING in await press(pilot, "S", "y")
    assert RECORDING in await press(pilot, "plus")
    assert "Search for commands" in await press(pilot, "ctrl+p")


class SlowNode(FakeNode):
    """A fake node that blocks until the test releases it."""

    def __init__(self) -> None:
        super().__init__()
        self.asked, self.released = Event(), Event()

    def command(self, *_: str) -> str:
        self.asked.set()
        self.released.wait()
        return '{"findings": []}'


async def test_a_reply_to_a_closed_dialog_is_ignored() -> None:
    """The doctor takes ten seconds, and users may not wait."""
    node = SlowNode()
    async with opened(frames(seconds=2), node=node) as pilot:
        await pilot.press("d")
        await asyncio.to_thread(node.asked.wait)
        await pilot.press("escape")
        node.released.set()
        assert "doctor" not in (await press(pilot)).splitlines()[4]
        assert pilot.app.is_running


async def test_a_join_request_is_admitted_after_comparing_codes() -> None:
    node = FakeNode(GUEST)
    async with opened(frames(seconds=1), SMALL, node=node) as pilot:
        assert "coral-lynx   417 093" in await press(pilot, "a")
        assert "does the other screen show 417 093?" in await press(pilot, "1")
        assert "admitted coral-lynx" in await press(pilot, "y")
    assert node.asked == ["417 093"]


async def test_without_requests_admit_toggles_visibility() -> None:
    for visible, words in ((False, ("swarm", "visible")), (True, ("swarm", "visible", "--off"))):
        node = FakeNode(visible=visible)
        async with opened(frames(seconds=1), SMALL, node=node) as pilot:
            await press(pilot, "a", "y")
        assert node.asked == [words]


async def test_hours_are_marked_by_keys_and_by_the_mouse() -> None:
    node = FakeNode()
    async with opened(frames(seconds=1), SMALL, node=node) as pilot:
        assert "sat-sun" in await press(pilot, "6", "down", "enter")
        shown = await press(pilot, "left", "space", "left", "a")  # Sunday's last hour, then all like Sunday
        assert "00:00-23:00" in shown
        await pilot.mouse_down("WeekGrid", offset=(4 + 2 * 8, 1))
        await pilot.hover("WeekGrid", offset=(4 + 2 * 9, 1))
        await pilot.mouse_up("WeekGrid", offset=(4 + 2 * 9, 1))
        assert "when.hours is" in await press(pilot, "enter")
    hours = '["mon 00:00-08:00", "mon 10:00-23:00", "tue-sun 00:00-23:00"]'
    assert node.asked == [("when.hours", hours)]


async def test_an_empty_schedule_is_not_saved() -> None:
    node = FakeNode()
    async with opened(frames(seconds=1), SMALL, node=node) as pilot:
        await press(pilot, "6", "down", "enter", "down", "left", "space")  # clear Monday's only hour
        assert "never" in await press(pilot, "up", "a", "enter")
    assert node.asked == []


@pytest.mark.parametrize("key", ["q", "ctrl+c", "ctrl+q"])
async def test_the_view_closes(key: str) -> None:
    async with opened(frames(seconds=1), SMALL) as pilot:
        await pilot.press(key)
        assert pilot.app.return_code == 0


@pytest.mark.parametrize("keys", [("p",), ("S",), ("2", "slash"), ("2", "j", "n")], ids=" ".join)
async def test_ctrl_c_closes_it_from_whatever_is_open(keys: tuple[str, ...]) -> None:
    async with opened(frames(seconds=1), SMALL) as pilot:
        await press(pilot, *keys)
        await pilot.press("ctrl+c")
        assert pilot.app.return_code == 0


async def test_digits_and_clicks_switch_screens_and_peer_names_inject_nothing() -> None:
    async with opened(frames(peers=8, names=HOSTILE), LARGE) as pilot:
        for number, name in enumerate(SCREEN_NAMES, 1):
            shown = await press(pilot, str(number))
            assert pilot.app.current_mode == name
            assert not set(shown) & {"\x1b", "\x07", "\u202e"}
        await pilot.click("TabBar", offset=(2, 0))
        assert pilot.app.current_mode == "overview"
        await press(pilot, "2")
        row = next(at for at, line in enumerate(seen(pilot).splitlines()) if "[@click=app.quit" in line)
        await pilot.click(offset=(20, row))
        assert pilot.app.return_code is None


async def test_without_a_daemon_the_user_can_join_or_quit() -> None:
    async def silent() -> AsyncIterator[Disconnected]:
        yield Disconnected("p2ptrain is not running", "try later")

    app = Top(silent(), node := FakeNode())
    async with app.run_test(size=(80, 24)) as pilot:
        assert "try later" in await press(pilot)
        assert "IP address" in await press(pilot, "j")
        app.post_message(Paste("join us:\nx"))
        await pilot.press("enter")
        await shows(pilot, "y yes   n no")
        assert node.asked == []
        await press(pilot, "y")
        assert node.asked == [("join", "--no-start", "--", "join us: x"), ("start", "-d")]
        await pilot.press("q")
        assert app.return_code == 0


async def test_the_summary_stays_until_a_key_and_an_open_window_does_not_use_it_up() -> None:
    (first, *_, last), node = frames(seconds=2), FakeNode()
    away = replace(first.status, away="While you were away: [b]much\x1b")
    recording = play([replace(first, status=away), replace(last, time=last.time + 9000)], speed=1e9)
    async with Top(recording, node).run_test(size=SMALL) as pilot:
        assert ("away: [b]much·" in await press(pilot), node.looks) == (True, 1)
        assert ("away:" in await press(pilot, "x"), node.looks) == (False, 2)
