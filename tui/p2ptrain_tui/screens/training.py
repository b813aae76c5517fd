"""How training goes: curves, where the own weights come from, what the net can do."""

from typing import ClassVar

from rich.text import Text
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical

from p2ptrain.control.api import Point
from p2ptrain_tui.dialogs.daemon import Trial
from p2ptrain_tui.model import Story
from p2ptrain_tui.screens import Place
from p2ptrain_tui.theme import DIM
from p2ptrain_tui.views.training import (
    METRICS,
    TRAINING,
    WINDOWS,
    Metric,
    best_metric,
    card,
    descent,
    progress,
    trend,
    work,
)
from p2ptrain_tui.widgets import Panel


class Training(Place):
    """Args: alone: points of a run without others, drawn beside the own curve."""

    NAME = "training"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("t", "window", "Time", tooltip="Show less or more of the past"),
        Binding("l", "metric", "Metric", tooltip="Accuracy, loss, loss in training"),
        Binding("v", "sample", "Try the net", tooltip="Ask what the net makes of something now"),
    ]

    def __init__(self, alone: list[Point]) -> None:
        super().__init__()
        self._alone = alone
        self._metric = 0
        self._window = 0

    def body(self) -> ComposeResult:
        """Curves on the left, words on the right."""
        with Vertical(id="curves"):
            yield Panel(self._first, self._titled, id="first")
            yield Panel(self._second, self._loss, id="second")
        with Vertical(id="facts"):
            yield Panel(card, "run", id="card")
            yield Panel(work, "time of this computer", id="work")
            yield Panel(descent, "where the weights come from", id="descent")

    def action_window(self) -> None:
        """Show another part of the past."""
        self._window = (self._window + 1) % len(WINDOWS)
        self.again()

    def action_metric(self) -> None:
        """Show another metric."""
        self._metric = (self._metric + 1) % len(METRICS)
        self.again()

    def action_sample(self) -> None:
        """Show what the net makes of an example."""
        self.app.push_screen(Trial())

    def _first(self, story: Story, width: int, height: int) -> Text:
        return progress(
            story, width, height, metric=self._shown(story), window_s=self._seconds, alone=self._alone
        )

    def _second(self, story: Story, width: int, height: int) -> Text:
        return progress(story, width, height, metric=TRAINING, window_s=self._seconds)

    def _titled(self, story: Story, width: int) -> Text:
        window = Text(f"  last {list(WINDOWS)[self._window]}" if self._window else "", DIM)
        return trend(story, width - window.cell_len, self._shown(story)).append_text(window)

    def _loss(self, story: Story, width: int) -> Text:
        return trend(story, width, TRAINING)

    @property
    def _seconds(self) -> float | None:
        return list(WINDOWS.values())[self._window]

    def _shown(self, story: Story) -> Metric:
        first = METRICS.index(best_metric(story))
        return METRICS[(first + self._metric) % len(METRICS)]
