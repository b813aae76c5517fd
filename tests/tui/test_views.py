"""The pure view functions."""

import math
from datetime import datetime, timedelta

import pytest
from msgspec.structs import replace
from rich.segment import Segment
from rich.text import Text
from textual.color import Color

from lab.tui.made import fortnight, frames
from p2ptrain.control.api import Event, Frame, PeerTraffic, Point
from p2ptrain.display.progress import progress_of
from p2ptrain.tui.connection import EVENTS_MAX, POINTS_MAX, ViewModel
from p2ptrain.tui.theme import GlyphFilter
from p2ptrain.tui.views.charts import ChartLine, bar, chart, resample, sparkline, tick_values
from p2ptrain.tui.views.common import end_time, fit, recent_events, truncated
from p2ptrain.tui.views.computer import headline
from p2ptrain.tui.views.peers import (
    COLUMNS,
    columns_for,
    filter_and_sort,
    format_header,
    format_row,
    leaderboard,
    rows,
)
from p2ptrain.tui.views.training import ACCURACY, LOSS, lineage, series, trend
from tests.tui.golden import searching


@pytest.fixture(scope="module")
def model() -> ViewModel:
    made = list(frames(peers=20, seconds=3))
    view = ViewModel(made[0])
    for frame in made[1:]:
        view.add(frame)
    return view


def test_a_straight_line_is_drawn_straight() -> None:
    line = [(x, x / 100) for x in range(101)]
    drawn = chart([ChartLine("white", line)], 24, 6, lambda y: f"{y:.1f}").plain.splitlines()
    assert [len(row) for row in drawn] == [24] * 6
    tops = [next(at for at, row in enumerate(drawn) if row[column] not in " ┈") for column in range(7, 24)]
    assert tops == sorted(tops, reverse=True)


@pytest.mark.parametrize("points", [[(5, 2.0), (6, 2.0)], [(5, 2.0), (5, 3.0)], [(0, -1e9), (1, 1e9)]])
def test_odd_curves_are_drawn_too(points: list[tuple[float, float]]) -> None:
    for width, height in ((12, 3), (75, 20), (3, 1)):
        chart([ChartLine("white", points)], width, height, str)


def test_columns_get_means_and_gaps_are_bridged() -> None:
    assert resample([(0, 1.0), (0, 3.0), (4, 4.0)], 0, 4, 5) == [2.0, 2.5, 3.0, 3.5, 4.0]


@pytest.mark.parametrize(("low", "high", "numbers"), [(0, 1, [0, 0.5, 1]), (13, 87, [20, 40, 60, 80])])
def test_axis_ticks_are_round(low: float, high: float, numbers: list[float]) -> None:
    assert tick_values(low, high, len(numbers)) == pytest.approx(numbers)


def test_axis_labels_are_distinct() -> None:
    for metric, level in ((ACCURACY, 0.0517), (ACCURACY, 0.91), (LOSS, 2.3218)):
        points = [(float(step), level + 1e-3 * step) for step in range(5)]
        drawn = chart([ChartLine("white", points)], 60, 20, metric.format).plain.splitlines()
        words = [row.partition("┈")[0] for row in drawn if "┈" in row]
        assert len(set(words)) == len(words) > 1


def test_values_are_plotted_at_the_evaluated_step() -> None:
    """Points repeat a loss until the next one; before the second there is no curve."""
    first, second = (
        Point(time=at, boot=1, state="training", step=step, samples=step, loss=loss, measured_step=measured)
        for at, step, loss, measured in ((1.0, 400, 2.3, 0), (2.0, 500, 0.7, 450))
    )
    repeated = replace(first, step=450)
    assert series([first, repeated], LOSS) == [(0.0, 2.3)]
    assert series([first, repeated, second], LOSS) == [(0.0, 2.3), (450.0, 0.7)]


def test_a_loss_that_is_only_repeated_draws_no_plateau() -> None:
    points = [
        Point(time=step, boot=1, state="training", step=step, samples=step, loss=loss, accuracy=1.0)
        for step, loss in ((0, 2.0), (10, 1.0), (20, 1.0), (900, 1.0))
    ]
    assert series(points, LOSS) == [(0.0, 2.0), (10.0, 1.0)]
    assert series(points, ACCURACY) == [(0.0, 1.0), (10.0, 1.0)]


def test_a_curve_of_few_points_is_not_clipped_to_a_plateau() -> None:
    top = chart([ChartLine("white", [(0, 8.0), (20, 6.0), (60, 5.9)], "grey")], 70, 12, str).plain.split(
        "\n"
    )[0]
    assert sum("\u2800" < char <= "\u28ff" for char in top) < 4


def test_the_leaderboard_has_no_bootstrap(model: ViewModel) -> None:
    server = replace(model.status.node.peers[0], name="the-server", trains=False)
    node = replace(model.status.node, peers=(server,))
    view = ViewModel(Frame(model.time, replace(model.status, node=node)))
    assert "the-server" not in leaderboard(view, 80, 9).plain
    assert "peers 0" in headline(view, 120).plain


def test_the_final_headline_shows_test_metrics(model: ViewModel) -> None:
    """This matches `status` and `evaluate`. Validation data only guides decisions during training."""
    ended = replace(model.status.node, state="finished", accuracy=0.9444, test_accuracy=0.9361, test_loss=0.4)
    view = ViewModel(Frame(model.time, replace(model.status, node=ended)))
    assert "test accuracy 93.61 %" in headline(view, 120).plain
    assert "94.44" not in headline(view, 120).plain


def test_the_headline_of_a_text_shows_bits_per_byte(model: ViewModel) -> None:
    node = replace(model.status.node, loss=6 * math.log(2))
    run = replace(progress_of(model.status), token_bytes=4.0)
    view = ViewModel(Frame(model.time, replace(model.status, node=node, progress=run)))
    assert "bits per byte 1.500" in headline(view, 120).plain


def test_bars_and_sparklines_fill_their_width() -> None:
    assert bar(0.5, 10, "white").plain == "━━━━━─────"
    assert len(bar(0.3, 10, "white", mark=0.8).plain) == 10
    assert len(sparkline([1.0, 2.0], 7, "white").plain) == 7


def test_the_least_important_pieces_go_first() -> None:
    pieces = [(0, Text("state")), (2, Text("name")), (1, Text("accuracy"))]
    shown = [fit(pieces, width, " ").plain for width in (20, 16, 6)]
    assert shown == ["state name accuracy", "state accuracy", "state"]


def test_the_title_shows_the_latest_and_best_values(model: ViewModel) -> None:
    assert trend(model, 60, ACCURACY).plain == "accuracy 87.2 %  best 87.2 %"
    lowest = min(point.loss for point in model.points if point.loss is not None)
    assert float(trend(model, 60, LOSS).plain.split("best ")[1]) == pytest.approx(lowest, abs=1e-3)


def test_this_node_is_always_on_the_leaderboard(model: ViewModel) -> None:
    for height in (2, 3, 9, 40):
        assert model.status.name in leaderboard(model, 80, height).plain


def test_rows_are_as_wide_as_the_header(model: ViewModel) -> None:
    for width in (56, 76, 116, 200):
        columns = columns_for(width)
        assert len(format_header(columns)) <= width
        assert {format_row(row, columns).cell_len for row in rows(model)} == {len(format_header(columns)) + 2}


@pytest.mark.parametrize("column", [column.name for column in COLUMNS])
def test_every_column_sorts(model: ViewModel, column: str) -> None:
    ascending = filter_and_sort(rows(model), column, reverse=False, search="")
    assert len(ascending) == 21
    descending = filter_and_sort(rows(model), column, reverse=True, search="")
    assert {row.peer for row in descending} == {row.peer for row in ascending}


def test_the_view_model_is_bounded() -> None:
    first = next(frames(peers=1, seconds=1))
    model = ViewModel(first)
    for _ in range(12):
        model.add(first)
    assert len(model.points) <= POINTS_MAX + len(first.points)
    assert len(model.events) <= EVENTS_MAX


def test_symbols_translate_to_one_ascii_character() -> None:
    symbols = "".join(map(chr, range(0xA0, 0x2900)))
    (segment,) = GlyphFilter("ascii").apply([Segment(symbols)], Color(0, 0, 0))
    assert all(new == old or new.isascii() for old, new in zip(symbols, segment.text, strict=True))
    assert segment.text[-256:].isascii(), "all of braille"


def test_a_distant_end_time_includes_the_day() -> None:
    friday = datetime(2026, 12, 18, 21, 30).astimezone()
    shown = [end_time((friday + timedelta(days=days)).isoformat(), friday.timestamp()) for days in (0, 3, 30)]
    assert shown == ["21:30", "21:30 on Monday", "21:30 on 2027-01-17"]
    assert end_time("you resume", friday.timestamp()) == "you resume"


def viewed(frame: Frame, **changes) -> ViewModel:
    """Return a view without events, turns or points."""
    return ViewModel(Frame(frame.time, replace(frame.status, **changes)))


def test_weights_are_local_only_if_nobody_else_has_trained_them() -> None:
    shared = fortnight(peers=2)[-1]
    partner = shared.status.node.peers[0].name
    assert partner in lineage(viewed(shared), 80, 5).plain
    assert "local" in lineage(viewed(shared, node=replace(shared.status.node, peers=())), 80, 5).plain

    gossip = next(frames(peers=2))
    assert "local" in lineage(viewed(gossip), 80, 5).plain
    assert partner in lineage(ViewModel(replace(gossip, turns=())), 80, 5).plain, "its exchanges are long ago"


def test_long_events_wrap_at_words(model: ViewModel) -> None:
    text = "milestone: validation accuracy reached 90 % after a very long evening"
    view = ViewModel(Frame(model.time, model.status, (Event(1, model.time, "info", "milestone", text),)))
    shown = recent_events(view, 36, 9).plain
    assert shown.split()[1:] == text.split()
    assert max(map(len, shown.splitlines())) <= 36


@pytest.mark.parametrize(
    ("width", "shown"), [(27, "validation accuracy reached"), (22, "validation accuracy…"), (5, "vali…")]
)
def test_a_row_is_cut_after_a_word(width: int, shown: str) -> None:
    assert truncated(Text("validation accuracy reached"), width).plain == shown


def test_a_relay_is_named(model: ViewModel) -> None:
    relay, other = model.status.node.peers[:2]
    traffic = (PeerTraffic(other.peer, f"relay through {relay.short}", 0, 0),)
    paths = {row.path for row in rows(viewed(Frame(model.time, model.status), traffic=traffic))}
    assert f"relay through {relay.name} ({relay.peer[:8]})" in paths


def test_a_search_shows_who_restarted_from_whom_and_no_leader_once_it_is_over() -> None:
    frame = searching()[-1]
    _, source, *_ = frame.status.node.peers
    shown = leaderboard(viewed(frame), 80, 9).plain
    assert f"restarted from {source.name} ({source.peer[:8]}) at step 1500" in shown
    assert "leads" in shown
    assert (
        "leads"
        not in leaderboard(viewed(frame, node=replace(frame.status.node, state="finished")), 80, 9).plain
    )
