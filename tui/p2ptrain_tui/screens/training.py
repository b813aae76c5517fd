"""The screens with learning curves: training in detail, and the overview with peers and resource use."""

from functools import partial
from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical

from p2ptrain.control.api import Point
from p2ptrain_tui.connection import ViewModel
from p2ptrain_tui.dialogs import SampleDialog
from p2ptrain_tui.screens import BaseScreen
from p2ptrain_tui.theme import DIM
from p2ptrain_tui.views import recent_events
from p2ptrain_tui.views.computer import computer, computer_title, rules
from p2ptrain_tui.views.peers import leaderboard
from p2ptrain_tui.views.training import (
    METRICS,
    TRAINING,
    WINDOWS,
    ChartMetric,
    default_metric,
    lineage,
    milestones,
    progress,
    run_details,
    sample,
    sample_title,
    time_spent,
    trend,
)
from p2ptrain_tui.widgets import Panel


class TrainingScreen(BaseScreen):
    NAME = "training"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("t", "window", "Time", tooltip="Change the time range"),
        Binding("l", "metric", "Metric", tooltip="Loss, accuracy or training loss"),
        Binding("v", "sample", "Try the model", tooltip="Run the current model on an example"),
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
        self._metric = (self._metric + 1) % len(METRICS)
        self.redraw()

    def action_sample(self) -> None:
        self.app.push_screen(SampleDialog())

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
        first = METRICS.index(default_metric(model))
        return METRICS[(first + self._metric) % len(METRICS)]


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
        with Vertical(id="swarm"):
            yield Panel(sample, sample_title, rows_max=3, id="sample")
            yield Panel(leaderboard, "peers", rows_max=9, id="leaderboard")

    def show(self, model: ViewModel) -> None:
        self.set_class(model.status.sample is not None, "-writes")
        super().show(model)
