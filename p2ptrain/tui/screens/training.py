"""The screens with learning curves: training in detail, and the overview with peers and resource use."""

from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Container, Vertical

from p2ptrain.control.api import Account, Point
from p2ptrain.display import curve, roster, run_status
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.screens.base import BaseScreen
from p2ptrain.tui.theme import DIM
from p2ptrain.tui.views import run
from p2ptrain.tui.views.common import fit, recent_events
from p2ptrain.tui.views.computer import computer, computer_title, rules
from p2ptrain.tui.views.peers import leaderboard
from p2ptrain.tui.views.training import (
    TRAINING,
    WINDOWS,
    ChartMetric,
    default_metric,
    lineage,
    metrics_of,
    milestones,
    progress,
    run_details,
    sample,
    sample_title,
    time_spent,
    trend,
)
from p2ptrain.tui.widgets import Panel

_BODY_ROWS_MIN = 14


class TrainingScreen(BaseScreen):
    NAME = "training"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("t", "window", "Time", tooltip="Change the time range"),
        Binding("l", "metric", "Metric", tooltip="Loss, other metrics or training loss"),
    ]

    def __init__(self, alone: list[Point]) -> None:
        super().__init__()
        self._alone = alone
        self._metric = 0
        self._window = 0

    def body(self) -> ComposeResult:
        with Vertical(id="curves"):
            yield Panel(self._first, self._first_title, id="first")
            yield Panel(self._second, self._second_title, id="second")
        with Vertical(id="facts"):
            yield Panel(run_details, "run", id="card")
            yield Panel(time_spent, "time spent", id="work")
            yield Panel(milestones, "milestones", rows_max=5, id="milestones")
            yield Panel(lineage, "where the weights come from", id="lineage")

    def show(self, model: ViewModel) -> None:
        self.query_one("#milestones").display = bool(model.status.milestones) and not self.has_class(
            "-narrow"
        )
        super().show(model)

    def action_window(self) -> None:
        self._window = (self._window + 1) % len(WINDOWS)
        self.redraw()

    def action_metric(self) -> None:
        self._metric += 1
        self.redraw()

    def _first(self, model: ViewModel, width: int, height: int) -> Text:
        return progress(
            model, width, height, metric=self._shown(model), window_s=self._seconds, alone=self._alone
        )

    def _second(self, model: ViewModel, width: int, height: int) -> Text:
        return progress(model, width, height, metric=TRAINING, window_s=self._seconds)

    def _first_title(self, model: ViewModel, width: int) -> Text:
        window = Text(f"  last {list(WINDOWS)[self._window]}" if self._window else "", DIM)
        return trend(model, width - window.cell_len, self._shown(model)).append_text(window)

    def _second_title(self, model: ViewModel, width: int) -> Text:
        return trend(model, width, TRAINING)

    @property
    def _seconds(self) -> float | None:
        return list(WINDOWS.values())[self._window]

    def _shown(self, model: ViewModel) -> ChartMetric:
        metrics = metrics_of(model)
        return metrics[(metrics.index(default_metric(model)) + self._metric) % len(metrics)]


class OverviewScreen(BaseScreen):
    NAME = "overview"

    def __init__(self, alone: list[Point]) -> None:
        super().__init__()
        self._alone = alone

    def body(self) -> ComposeResult:
        with Vertical(id="run"):
            yield Panel(self._curve, self._curve_title, id="progress")
            with Container(id="swarm"):
                yield Panel(self._members, self._members_title, rows_max=9, id="leaderboard")
                yield Panel(sample, sample_title, rows_max=4, id="sample")
                yield Panel(computer, computer_title, id="brief")
        with Vertical(id="own"):
            yield Panel(computer, computer_title, rows_max=12, id="computer")
            yield Panel(rules, "your rules", rows_max=10, id="rules")
            yield Panel(recent_events, "events", id="events")

    def show(self, model: ViewModel) -> None:
        self.set_class(model.status.sample is not None, "-writes")
        self.set_class(model.status.swarm.strategy in run_status.SEARCHES, "-searches")
        super().show(model)
        self.call_after_refresh(self._make_room)

    def _make_room(self) -> None:
        """Below long warnings, only the curve is left."""
        if self.maximized is None:
            self.query_one("#swarm").display = self.query_one("#body").size.height >= _BODY_ROWS_MIN

    def _charted(self, model: ViewModel) -> Account | None:
        """Return None for a chart of this computer's steps: beside a solo run, or without an account."""
        return None if self._alone else model.status.account

    def _curve(self, model: ViewModel, width: int, height: int) -> Text:
        if (account := self._charted(model)) is None:
            return progress(model, width, height, alone=self._alone)
        if not curve.can_draw(account):
            return Text("the chart appears after two evaluations", DIM)
        return run.curve(account, width, height)

    def _curve_title(self, model: ViewModel, width: int) -> Text:
        account = self._charted(model)
        return run.curve_title(model, account, width) if account else trend(model, width)

    def _members(self, model: ViewModel, width: int, height: int) -> Text:
        account = model.status.account
        if account is None or model.status.swarm.strategy in run_status.SEARCHES:
            return leaderboard(model, width, height)
        return run.roster(model, account, width, height)

    def _members_title(self, model: ViewModel, width: int) -> Text:
        counted = roster.head_count(roster.members(model.status))
        return fit([(0, Text("members")), (1, Text(counted, DIM))], width, "  ") if counted else Text("peers")
