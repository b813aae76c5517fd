"""The overview screen: progress, peers and resource use at a glance."""

from functools import partial

from textual.app import ComposeResult
from textual.containers import Vertical

from p2ptrain.control.api import Point
from p2ptrain_tui.screens import BaseScreen
from p2ptrain_tui.views import recent_events
from p2ptrain_tui.views.computer import computer, computer_title, rules
from p2ptrain_tui.views.peers import leaderboard
from p2ptrain_tui.views.training import progress, trend
from p2ptrain_tui.widgets import Panel


class OverviewScreen(BaseScreen):
    NAME = "overview"

    def __init__(self, alone: list[Point]) -> None:
        super().__init__()
        self._draw = partial(progress, alone=alone)

    def body(self) -> ComposeResult:
        yield Panel(self._draw, trend, id="progress")
        with Vertical(id="own"):
            yield Panel(computer, computer_title, rows_max=12, id="computer")
            yield Panel(rules, "your rules", rows_max=10, id="rules")
            yield Panel(recent_events, "events", id="events")
        yield Panel(leaderboard, "peers", rows_max=9, id="leaderboard")
