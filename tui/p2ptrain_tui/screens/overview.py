"""The first glance: does it train, does it get better, with whom, what does it take."""

from functools import partial

from textual.app import ComposeResult
from textual.containers import Vertical

from p2ptrain.control.api import Point
from p2ptrain_tui.screens import Place
from p2ptrain_tui.views.computer import computer, rules
from p2ptrain_tui.views.peers import race
from p2ptrain_tui.views.text import newest
from p2ptrain_tui.views.training import progress, trend
from p2ptrain_tui.widgets import Panel


class Overview(Place):
    """Everything in short. alone: points of a run without others, drawn beside the own curve."""

    NAME = "overview"

    def __init__(self, alone: list[Point]) -> None:
        super().__init__()
        self._draw = partial(progress, alone=alone)

    def body(self) -> ComposeResult:
        """The swarm on the left, this computer on the right; small terminals show the first ones only."""
        yield Panel(self._draw, trend, id="progress")
        with Vertical(id="own"):
            yield Panel(computer, "this computer", rows_max=12, id="computer")
            yield Panel(rules, "your rules", rows_max=10, id="rules")
            yield Panel(newest, "events", id="events")
        yield Panel(race, "peers", rows_max=9, id="race")
