"""`report`: correct figures in a self-contained page, with all names escaped."""

from datetime import UTC, datetime
from html.parser import HTMLParser
from pathlib import Path

import msgspec
import pytest

from lab.daemon.helpers import Home
from p2ptrain.bench.local_swarm import AccuracyPoint
from p2ptrain.cli.commands.demo import DemoPeer, DemoResult, comparison_chart, mean_curve
from p2ptrain.cli.commands.report.charts import ReportLink, shares
from p2ptrain.cli.commands.report.command import ReportMetadata, links, render
from p2ptrain.control.api import PeerTraffic, Point, Sighting
from p2ptrain.home.history import MetricsWriter
from p2ptrain.operations.results.report_data import ReportData, TimeSpent, build_report_data, with_totals

EVIL = (
    '"><script>alert(1)</script>',
    "</text></svg><img src=x onerror=alert(1)>",
    "' onload='alert(1)",
    "&lt;b&gt;{{ 7 * 7 }}",
    "</title><base href=//x>",
)
NOW = datetime(2026, 12, 18, tzinfo=UTC)


def point(second: float, boot: int = 1, **more: object) -> Point:
    step = int(10 * second)
    known = {"state": "training", "loss": 2 / (1 + second), "accuracy": 0.1 + second / 200}
    return Point(
        **{"time": 1000.0 + second, "boot": boot, "step": step, "samples": 32 * step, **known, **more}
    )


def seen(second: float, name: str, *, connected: bool = True, samples: int = 0, boot: int = 1) -> Sighting:
    return Sighting(
        time=1000.0 + second, boot=boot, peer=name, name=name, connected=connected, samples=samples
    )


def sample_data(*names: str) -> ReportData:
    sightings = [seen(second, name, samples=100 * second) for second in (1, 90) for name in names]
    return build_report_data(
        [point(second) for second in range(100)], sightings, names[0] if names else "own", "me"
    )


class Page(HTMLParser):
    """What a browser sees of a page."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: set[str] = set()
        self.attributes: dict[str, set[str]] = {}
        self.words = ""
        self.feed(page)

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        for name, value in attributes:
            self.attributes.setdefault(name, set()).add(value or "")

    def handle_data(self, data: str) -> None:
        self.words += data


def page(data: ReportData, demo: DemoResult | None = None, **facts: object) -> Page:
    known = {"title": "friends", "task": "digits", "strategy": "gossip", "card": []}
    return Page(render(data, ReportMetadata(**{**known, **facts}), demo, NOW))


def demo_of(*names: str) -> DemoResult:
    curve = tuple(AccuracyPoint(step, step / 10, 0.5 + step / 100) for step in (0, 10, 20))
    rows = [DemoPeer(name, 0.7, 0.8, 1.0, 0.5, 9, 1, 1, 2.0, curve, curve) for name in names]
    return DemoResult(
        names[0], "gossip", 20, rows, 9.0, "", 0, returned=False, resumed_from_step=0, picture=""
    )


def test_names_are_escaped() -> None:
    """The same page with harmless names has the same elements and attributes."""
    good = page(
        sample_data("ann", "bob"),
        demo_of("ann"),
        links=[ReportLink("ann", "direct", None)],
        card=[("a", "b")],
    )
    for evil in EVIL:
        parsed = page(
            sample_data(evil, "bob"),
            demo_of(evil),
            title=evil,
            links=[ReportLink(evil, "direct", None)],
            card=[("a", evil)],
        )
        assert parsed.tags == good.tags
        assert set(parsed.attributes) == set(good.attributes)
        assert parsed.words.count(evil) >= 3


def test_the_page_loads_no_other_resources() -> None:
    parsed = page(sample_data("ann", "bob"), demo_of("ann", "bob"), links=[ReportLink("bob", "relay", 0.1)])
    assert not parsed.tags & {"script", "link", "img", "iframe", "object", "use", "image", "base", "a"}
    assert not {"src", "href", "onload", "xlink:href"} & set(parsed.attributes)
    assert "url(" not in parsed.words
    assert "@import" not in parsed.words


def test_a_standalone_chart_uses_no_css_variables() -> None:
    """Many image viewers render them as black."""
    chart, _ = comparison_chart(demo_of("ann", "bob"), standalone=True)
    assert "color: #0072b2" in chart
    assert "var(" not in chart


def test_a_personalised_result_is_marked() -> None:
    ended = build_report_data([point(1), point(2, test_loss=0.5, test_accuracy=0.9)], [], "own", "me")
    assert "like this node's" in page(ended, is_personal=True).words
    assert "like this node's" not in page(ended).words


def test_a_test_result_of_older_weights_is_not_shown() -> None:
    """This happens when `p2ptrain swarm set steps=…` resumes a finished run."""
    points = [point(1, test_accuracy=0.123), point(2), point(9, accuracy=0.456)]
    parsed = page(build_report_data(points, [], "own", "me")).words
    assert "accuracy, held-out data45.60 %" in parsed.replace("\n", "")
    assert "12.3" not in parsed


def test_a_partial_history_counts_from_its_first_point() -> None:
    points = [point(50, bytes_sent=700), point(60, bytes_sent=900), point(70, boot=2, bytes_sent=30)]
    last = build_report_data(points, [], "own", "me").moments[-1]
    assert (last.samples, last.bytes) == (32 * 200, 230)


def test_peer_addresses_are_left_out() -> None:
    path = "direct 203.0.113.7 port 4711"
    known = links([PeerTraffic("a" * 52, path, 1, 1, rtt_s=0.02), PeerTraffic("b" * 52, "", 0, 0)], {})
    assert known == [ReportLink("aaaaaaaa", "direct", 0.02)]


def test_figures_add_up_across_restarts() -> None:
    points = [
        point(0, bytes_sent=0, compute_s=0.0, exchange_s=0.0, rounds=0),
        point(10, bytes_sent=500, compute_s=8.0, exchange_s=1.0, rounds=2),
        point(100, boot=2, bytes_received=50, compute_s=1.0),
        point(110, boot=2, bytes_received=100, compute_s=6.0, state="paused"),
        point(130, boot=2, bytes_received=100, compute_s=6.0),
    ]
    sightings = [
        seen(2, "ann", samples=64),
        seen(101, "ann", boot=2, connected=False, samples=64),
        seen(102, "ann", boot=2, samples=90),
        seen(120, "ann", boot=2, connected=False, samples=99),
    ]
    data = build_report_data(points, sightings, "own", "me")
    assert [moment.bytes for moment in data.moments] == [0, 500, 550, 600, 600]
    assert [moment.gap for moment in data.moments] == [False, False, True, False, False]
    assert data.spent == TimeSpent(training=13.0, exchange=1.0, waiting=6.0, paused=20.0)
    assert data.rounds == 2
    own, ann = data.peers
    assert own.there == [(0, 10), (100, 130)]
    assert ann.there == [(2, 10), (102, 120)]
    assert (ann.samples, ann.came, ann.went) == (99, 1, 1)


def test_shares_add_up_and_leave_out_bootstraps() -> None:
    server = msgspec.structs.replace(seen(1, "server"), trains=False)
    early, late = seen(0, "gone", connected=False, samples=100), seen(1, "ana", samples=100)
    data = build_report_data([point(1), point(2, samples=100)], [server, late], "me", "m")
    data = with_totals(data, [early, server, late], None)
    assert shares(data.peers) == [("me", 100, 33), ("ana", 100, 34), ("gone", 100, 33)]
    text = render(data, ReportMetadata("t", "digits", "gossip", []), None, datetime.now(UTC))
    assert ("did 33 %" in text, "with 2 peers" in text, "server" in text) == (True, True, False)


def test_a_speedup_that_was_withdrawn_is_not_reported() -> None:
    claimed = point(1, computers=3, speedup=2.5)
    assert build_report_data([claimed, point(2)], [], "me", "m").speed == (3, 2.5)
    lapsed = [claimed, point(2, computers=3), point(3, computers=3)]
    assert build_report_data(lapsed, [], "me", "m").speed == (3, 2.5)
    assert build_report_data([*lapsed, point(100, computers=3)], [], "me", "m").speed is None


def test_missing_information_comes_with_a_hint() -> None:
    parsed = page(sample_data())
    assert "p2ptrain demo --task digits --strategy gossip --json demo.json" in parsed.words
    assert "not running" in parsed.words
    assert all(share in page(sample_data(), demo_of("a")).words for share in ("got 80.0 %", "70.0 %"))


def test_a_history_of_one_point_renders() -> None:
    assert "Not enough data" in page(build_report_data([point(0)], [], "own", "me")).words


def test_the_mean_curve_runs_from_the_latest_start_to_the_latest_end() -> None:
    curves = [[(0, 0.0), (4, 4.0)], [(1, 1.0), (2, 4.0)], []]
    assert mean_curve(curves) == [(1, 1.0), (2, 3.0), (4, 4.0)]


def test_curves_that_do_not_overlap_have_a_mean() -> None:
    """In a short demo, one computer can finish before another's first evaluation."""
    curves = [[(1, 0.5), (2, 1.0)], [(3, 0.5), (4, 1.0)]]
    assert mean_curve(curves) == [(3, 0.75), (4, 1.0)]


@pytest.fixture
def with_history(home: Home) -> Home:
    """A home whose daemon once ran for 100 s."""
    home.found()
    history = MetricsWriter(home.folder.path, print)
    for second in range(0, 100, 2):
        history.add(point(second))
    history.close()
    return home


def test_the_command_writes_html_png_and_json(with_history: Home, tmp_path: Path) -> None:
    html, png = tmp_path / "page.html", tmp_path / "curves.png"
    outcome = with_history.call("report", "-o", html, "--png", png)
    assert outcome.code == 0, outcome.err
    assert "test" in Page(html.read_text()).words
    assert png.read_bytes().startswith(b"\x89PNG")
    numbers = with_history.call("report", "--json").json
    assert numbers["story"]["moments"][-1]["samples"] == 32 * 980
    assert {"steps of each member", "weights travel as"} <= dict(numbers["facts"]["card"]).keys()
    assert with_history.call("report", "--since", "1h").code == 2
    wrong = tmp_path / "wrong.json"
    wrong.write_bytes(msgspec.json.encode({"task": 1}))
    assert "not a demo result" in with_history.call("report", "--demo", wrong).err
