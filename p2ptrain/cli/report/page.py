"""What was run, by what, and who is connected how: whatever a report says besides curves.

Puts a report together: what is known as sentences and pictures, what is not with the way to find out.
"""

import platform
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from hashlib import sha256
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape
from msgspec import Struct

from p2ptrain import __version__
from p2ptrain.cli.report import charts, svg
from p2ptrain.cli.report.charts import Link, compare, curves
from p2ptrain.cli.report.data import Peer, Story, known, newest
from p2ptrain.cli.report.svg import STYLE
from p2ptrain.control.api import PeerTraffic, Status
from p2ptrain.control.formatting import human_bytes, human_seconds, lasting, number, percent, times_as_fast
from p2ptrain.strategies import is_personal

if TYPE_CHECKING:
    from p2ptrain.cli.demo import Result
    from p2ptrain.daemon.swarms import SwarmFolder
    from p2ptrain.protocol.manifest import Manifest

Figure = tuple[str, Markup]


class Facts(Struct, frozen=True):
    """What is known besides the story.

    title: the swarm's name. task, strategy: as commands take them. card: what was run, in words.
    links None: the daemon does not run. is_personal: see `strategies`.
    """

    title: str
    task: str
    strategy: str
    card: list[tuple[str, str]]
    links: list[Link] | None = None
    is_personal: bool = False


class Section(Struct, frozen=True):
    """A part of the page."""

    title: str
    sentences: list[str]
    figures: list[Figure] = []


def render(story: Story, facts: Facts, demo: "Result | None", now: datetime) -> str:
    """Return the page: one file that asks for nothing else, without any script."""
    pages = Environment(
        loader=PackageLoader("p2ptrain.cli.report", ""), autoescape=True, undefined=StrictUndefined
    )
    pages.filters["coded"] = _coded
    began = datetime.fromtimestamp(story.began, UTC)
    others = len(story.peers) - 1
    with_ = f"with {others} other{'s' if others > 1 else ''}" if others > 0 else "alone so far"
    return pages.get_template("page.html").render(
        title=facts.title,
        subtitle=f"{facts.task} by {facts.strategy}, {with_}; {human_seconds(story.seconds)}, "
        f"beginning {began:%Y-%m-%d %H:%M} UTC",
        style=Markup(STYLE),  # noqa: S704 - a constant
        numbers=_numbers(story, facts),
        sections=[
            _progress(story, facts),
            _compared(story, facts, demo),
            _together(story, facts),
            _time(story),
        ],
        card=facts.card,
        date=f"{now:%Y-%m-%d %H:%M} UTC",
    )


def _coded(text: str) -> Markup:
    """Show what stands between backticks as commands are shown."""
    return Markup(re.sub("`([^`]+)`", r"<code>\1</code>", str(escape(text))))  # noqa: S704 - escaped


def _numbers(story: Story, facts: Facts) -> list[tuple[str, str]]:
    moments, last = story.moments, newest(story.moments)
    loss, accuracy = known([one.test_loss for one in last]), known([one.test_accuracy for one in last])
    where = "test data like its own" if facts.is_personal else "test data"
    if loss is None and accuracy is None:
        loss, accuracy = known([one.loss for one in moments]), known([one.accuracy for one in moments])
        where = "held-out data"
    return [
        (f"accuracy, {where}", percent(accuracy)),
        (f"loss, {where}", number(loss)),
        ("samples trained here", f"{moments[-1].samples:,}"),
        ("sent and received", human_bytes(moments[-1].bytes)),
        ("weights of others taken in", f"{story.rounds:,} times"),
    ]


def _progress(story: Story, facts: Facts) -> Section:
    sentence = (
        "Held out: examples that this computer never trains on, often too few for small differences. Test: "
        "the task's test data, at the end. A gap: p2ptrain did not run."
    )
    if facts.is_personal:
        sentence += " The net is for data like this computer's own, and tested on such; others have others."
    shown = [(chart.title, svg.draw(chart)) for chart in curves(story.moments)]
    return Section("How it went", [sentence], shown)


def _compared(story: Story, facts: Facts, demo: "Result | None") -> Section:
    title = "Alone and together"
    speed = [f"{times_as_fast(*story.speed)}, by measured speeds and gradient noise."] if story.speed else []
    if demo is None:
        how = f"p2ptrain demo --task {facts.task} --strategy {facts.strategy} --json demo.json"
        return Section(
            title,
            [
                *speed,
                "Whether company made this net better is not known: nobody trained it alone for comparison.",
                f"To find out, run `{how}`, then make this report again with `--demo demo.json`.",
            ],
        )
    picture, sentence = compare(demo)
    return Section(
        title, [*speed, sentence], [(f"Accuracy in a demo: {demo.task} by {demo.strategy}", picture)]
    )


def _together(story: Story, facts: Facts) -> Section:
    own, peers = story.peers[0], story.peers
    everyone = sum(peer.samples for peer in peers)
    sentences = []
    if everyone:
        sentences.append(
            f"In all, this computer did {100 * own.samples / everyone:.0f} % of the work: it trained on "
            f"{own.samples:,} of the {everyone:,} samples that all members together report."
        )
    came, went = sum(peer.came for peer in peers), sum(peer.went for peer in peers)
    if came:
        sentences.append(f"Others came {_times(came)} and {f'went {_times(went)}' if went else 'stayed'}.")
    shown = [
        ("Samples, by member", charts.samples(peers)),
        ("Who was there", charts.presence(peers, story.seconds)),
    ]
    if facts.links:
        shown.append(("Connections now", charts.topology(own.name, facts.links)))
    elif facts.links is None:
        sentences.append("p2ptrain does not run, so who is connected in which way is not known.")
    else:
        sentences.append("Nobody is connected now; `p2ptrain invite` lets others in.")
    return Section("Who did the work", sentences, shown)


def _time(story: Story) -> Section:
    """Split the seconds of this computer."""
    spent, sentences = story.spent, []
    if story.rounds:
        each = [lasting(part / story.rounds) for part in (spent.training, spent.exchange, spent.waiting)]
        sentences.append(
            "From one taking in of others' weights to the next, this computer trained for {}, exchanged "
            "for {} and waited for {} on average.".format(*each)
        )
    shown = [("This computer", charts.time_spent(spent))] if spent.all else []
    return Section("Where the time went", sentences, shown)


def _times(count: int) -> str:
    return ("", "once", "twice")[count] if count < 3 else f"{count:,} times"


DIVISION = ("parts", "formation", "pool", "skew", "balance", "uneven")


def gather(folder: "SwarmFolder", status: Status | None, own: Peer) -> Facts:
    """Look into a swarm's folder, and at its daemon if there is one. `own`: this computer."""
    manifest = folder.manifest()
    names = {peer.peer: peer.name for peer in status.node.peers} if status else {}
    made = {
        "parameters": f"{status.node.parameters:,}" if status and status.node.parameters else "",
        "swarm": folder.swarm.hex(),
        "manifest, SHA-256": sha256(folder.record().manifest).hexdigest(),
        "this computer": f"{own.name} ({own.peer})",
        "programs": f"p2ptrain {__version__}, torch {_version('torch')}, Python {platform.python_version()}, "
        f"{platform.system()} {platform.machine()}",
    }
    return Facts(
        title=manifest.name,
        task=manifest.task,
        strategy=manifest.strategy,
        card=[(name, text) for name, text in (_settings(manifest) | made).items() if text],
        links=links(status.traffic, names) if status else None,
        is_personal=is_personal(manifest),
    )


def links(traffic: Iterable[PeerTraffic], names: Mapping[str, str]) -> list[Link]:
    """Return who is connected; addresses stay out: people pass reports on."""
    return [
        Link(names.get(one.peer) or one.peer[:8], one.path.partition(" ")[0], one.rtt_s)
        for one in traffic
        if one.path
    ]


def _settings(manifest: "Manifest") -> dict[str, str]:
    return {
        "task": f"{manifest.task}, version {manifest.task_version}",
        "settings of the task": _written(manifest.task_config),
        "strategy": manifest.strategy,
        "settings of the strategy": _written(manifest.strategy_config),
        "steps of each member": f"{manifest.steps:,}" if manifest.steps else "until nothing improves",
        "training data": _written({name: value for name in DIVISION if (value := getattr(manifest, name))}),
        "seed": str(manifest.seed),
        "weights travel as": manifest.codec,
    }


def _written(settings: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={value}" for name, value in settings.items())


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return "missing"
