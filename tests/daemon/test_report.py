"""`p2ptrain report`: true numbers, one file without anything from elsewhere, and nobody's words as markup."""

from datetime import UTC, datetime
from html.parser import HTMLParser
from pathlib import Path

import msgspec
import pytest

from p2ptrain.cli.demo import Result, Row
from p2ptrain.cli.local_swarm import Reached
from p2ptrain.cli.report.charts import Link, compare, middle
from p2ptrain.cli.report.data import Spent, Story, tell
from p2ptrain.cli.report.page import Facts, links, render
from p2ptrain.control.api import PeerTraffic, Point, Sighting
from p2ptrain.daemon.history import History
from tests.daemon.helpers import Home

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


def tale(*names: str) -> Story:
    sightings = [seen(second, name, samples=100 * second) for second in (1, 90) for name in names]
    return tell([point(second) for second in range(100)], sightings, names[0] if names else "own", "me")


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


def page(story: Story, demo: Result | None = None, **facts: object) -> Page:
    known = {"title": "friends", "task": "digits", "strategy": "gossip", "card": []}
    return Page(render(story, Facts(**{**known, **facts}), demo, NOW))


def demo_of(*names: str) -> Result:
    curve = tuple(Reached(step, step / 10, 0.5 + step / 100) for step in (0, 10, 20))
    rows = [Row(name, 0.7, 0.8, 1.0, 0.5, 9, 1, 1, 2.0, curve, curve) for name in names]
    return Result(names[0], "gossip", 20, rows, 9.0, "", 0, returned=False, resumed_from_step=0, picture="")


def test_names_are_words_and_never_markup() -> None:
    """The same page with harmless names has the same elements and attributes."""
    good = page(tale("ann", "bob"), demo_of("ann"), links=[Link("ann", "direct", None)], card=[("a", "b")])
    for evil in EVIL:
        told = page(
            tale(evil, "bob"),
            demo_of(evil),
            title=evil,
            links=[Link(evil, "direct", None)],
            card=[("a", evil)],
        )
        assert told.tags == good.tags
        assert set(told.attributes) == set(good.attributes)
        assert told.words.count(evil) >= 3


def test_a_page_asks_for_nothing_else() -> None:
    told = page(tale("ann", "bob"), demo_of("ann", "bob"), links=[Link("bob", "relay", 0.1)])
    assert not told.tags & {"script", "link", "img", "iframe", "object", "use", "image", "base", "a"}
    assert not {"src", "href", "onload", "xlink:href"} & set(told.attributes)
    assert "url(" not in told.words
    assert "@import" not in told.words


def test_a_picture_has_its_colours_in_every_viewer() -> None:
    """Many know no CSS variables, and show all in black."""
    picture, _ = compare(demo_of("ann", "bob"), standalone=True)
    assert "color: #0072b2" in picture
    assert "var(" not in picture


def test_a_result_for_data_like_its_own_says_so() -> None:
    ended = tell([point(1), point(2, test_loss=0.5, test_accuracy=0.9)], [], "own", "me")
    assert "accuracy, test data like its own" in page(ended, is_personal=True).words
    assert "its own" not in page(ended).words


def test_a_result_of_older_weights_is_none_of_the_newest() -> None:
    """As after `p2ptrain swarm set steps=…`, which lets a finished run go on."""
    points = [point(1, test_accuracy=0.123), point(2), point(9, accuracy=0.456)]
    told = page(tell(points, [], "own", "me")).words
    assert "accuracy, held-out data45.60 %" in told.replace("\n", "")
    assert "12.3" not in told


def test_a_part_of_the_time_has_its_own_samples_and_bytes() -> None:
    points = [point(50, bytes_sent=700), point(60, bytes_sent=900), point(70, boot=2, bytes_sent=30)]
    last = tell(points, [], "own", "me").moments[-1]
    assert (last.samples, last.bytes) == (32 * 200, 230)


def test_addresses_of_peers_stay_out_of_what_people_pass_on() -> None:
    path = "direct 203.0.113.7 port 4711"
    known = links([PeerTraffic("a" * 52, path, 1, 1, rtt_s=0.02), PeerTraffic("b" * 52, "", 0, 0)], {})
    assert known == [Link("aaaaaaaa", "direct", 0.02)]


def test_several_starts_are_one_story() -> None:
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
    story = tell(points, sightings, "own", "me")
    assert [moment.bytes for moment in story.moments] == [0, 500, 550, 600, 600]
    assert [moment.gap for moment in story.moments] == [False, False, True, False, False]
    assert story.spent == Spent(training=13.0, exchange=1.0, waiting=6.0, paused=20.0)
    assert story.rounds == 2
    own, ann = story.peers
    assert own.there == [(0, 10), (100, 130)]
    assert ann.there == [(2, 10), (102, 120)]
    assert (ann.samples, ann.came, ann.went) == (99, 1, 1)


def test_what_is_not_known_is_said_with_the_way_to_find_out() -> None:
    told = page(tale())
    assert "p2ptrain demo --task digits --strategy gossip --json demo.json" in told.words
    assert "p2ptrain does not run" in told.words
    assert "80.0 % of test data right together, and 70.0 % on average" in page(tale(), demo_of("a")).words


def test_a_story_of_one_moment_can_be_told() -> None:
    assert "Not enough was measured yet" in page(tell([point(0)], [], "own", "me")).words


def test_the_mean_of_curves_goes_as_far_as_all_of_them() -> None:
    assert middle([[(0, 0.0), (4, 4.0)], [(1, 1.0), (2, 4.0)], []]) == [(1, 1.0), (2, 3.0)]


@pytest.fixture
def lived(home: Home) -> Home:
    """A home whose daemon once ran for 100 s."""
    home.found()
    history = History(home.folder.path, print)
    for second in range(0, 100, 2):
        history.add(point(second))
    history.close()
    return home


def test_the_command_writes_page_picture_and_numbers(lived: Home, tmp_path: Path) -> None:
    html, png = tmp_path / "page.html", tmp_path / "curves.png"
    said = lived.call("report", "-o", html, "--png", png)
    assert said.code == 0, said.err
    assert "test" in Page(html.read_text()).words
    assert png.read_bytes().startswith(b"\x89PNG")
    numbers = lived.call("report", "--json").json
    assert numbers["story"]["moments"][-1]["samples"] == 32 * 980
    assert lived.call("report", "--since", "1h").code == 2
    wrong = tmp_path / "wrong.json"
    wrong.write_bytes(msgspec.json.encode({"task": 1}))
    assert "no result of a demo" in lived.call("report", "--demo", wrong).err
