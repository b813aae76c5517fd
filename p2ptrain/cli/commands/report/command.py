"""`report`: summarise a swarm's training in one HTML page."""

import math
import platform
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path

import click
import msgspec
from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape
from msgspec import Struct

from p2ptrain import __version__
from p2ptrain.cli.commands.demo import DemoResult, comparison_chart
from p2ptrain.cli.commands.report import charts, run_section, scores_section
from p2ptrain.cli.commands.report.charts import ReportLink, curves
from p2ptrain.cli.commands.version import package_version
from p2ptrain.cli.common import plots
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import DURATION
from p2ptrain.cli.common.output import json_option, outputs, say, write_json
from p2ptrain.control.api import PeerTraffic, Point, Status
from p2ptrain.control.overview import Overview
from p2ptrain.display import claims, curve, overview, svg
from p2ptrain.display.formatting import human_bytes, human_seconds, lasting, number, percent
from p2ptrain.display.progress import TEXT_TASKS, perplexity, shown_bits_per_byte
from p2ptrain.display.svg import STYLE
from p2ptrain.home import account as home_account
from p2ptrain.home import consent, result
from p2ptrain.home.history import end_of, read, read_sightings
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.node.strategies import is_personal
from p2ptrain.operations.home import daemon_status, find_swarm, node_identity
from p2ptrain.operations.outputs import likeness
from p2ptrain.operations.results.overview import read_overview
from p2ptrain.operations.results.report_data import (
    PeerActivity,
    ReportData,
    build_report_data,
    last_known,
    since_last_step,
    with_totals,
)
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.scorecard import Scorecard
from p2ptrain.protocol.types import plural
from p2ptrain.trainer import data_record, file_tasks, score_file
from p2ptrain.trainer import token_bytes as trainer_token_bytes

PARTITION_FIELDS = ("parts", "formation", "pool", "skew", "balance", "uneven")
CARD_LABELS = {
    "settings of the task": "task settings",
    "settings of the strategy": "strategy settings",
    "steps of each member": "steps per member",
    "weights travel as": "codec",
}
"""Display text for the row names in `card`, which scripts read."""


@click.command(
    epilog="\b\nExamples:\n  p2ptrain report\n  p2ptrain report friends --since 24h -o friday.html\n"
    "  p2ptrain report --demo demo.json --png curves.png"
)
@click.argument("swarm", required=False)
@click.option("-o", "--output", default="report.html", show_default=True, metavar="FILE", help="Output file.")
@click.option("--png", metavar="FILE", help="Also plot the curves to an image; needs the `report` extra.")
@click.option("--since", type=DURATION, help="Cover only this recent period, such as 24h or 3d.")
@click.option("--demo", "demo_file", metavar="FILE", help="Include the result of `p2ptrain demo --json`.")
@json_option
@pass_home
def report(
    home: Home,
    swarm: str | None,
    output: str,
    png: str | None,
    since: float | None,
    demo_file: str | None,
    json_file: str | None,
) -> None:
    """Write a self-contained HTML report on SWARM (default: the one joined last)."""
    now = wall_clock()
    folder = find_swarm(home, swarm)
    if json_file is None:
        outputs().check(Path(output), likeness.report)
        if png:
            plots.claim(Path(png))
    demo = _read_demo(demo_file) if demo_file else None
    status = daemon_status(home, folder)
    after = (now - timedelta(seconds=since)).timestamp() if since else 0.0
    account = (status.account if status else None) or home_account.read(folder)
    points = [point for point in read(folder.path, or_empty=curve.can_draw(account)) if point.time >= after]
    if end := end_of(points):  # the time since then is not the run's
        points = [point for point in points if point.time <= end.time]
    history = read_sightings(folder.path) if points else []
    view = read_overview(home, folder)
    if not (points or since) and curve.can_draw(account):  # a server records no training of its own
        times = account.curve[0].time, view.ended or now.timestamp()
        points = [Point(time=time, boot=0, state="serving", step=0, samples=0) for time in times]
    if not points:
        raise ConfigError("nothing was recorded in that period", "leave out --since, or use a longer period")
    name, peer = (status.name, status.peer) if status else node_identity(home)
    sightings = [item for item in history if after <= item.time <= (end.time if end else math.inf)]
    data = with_totals(build_report_data(points, sightings, name, peer), history, status)
    if folder.manifest().has_own_data:  # a stored history may have a speedup whatever the data
        data = msgspec.structs.replace(data, speed=None)
    metadata = collect_metadata(folder, status, data.peers[0])
    metadata = msgspec.structs.replace(metadata, caveats=tuple(overview.caveats(view, metadata.caveats)))
    if json_file is not None:
        write_json(
            {
                "swarm": folder.swarm.hex(),
                "facts": metadata,
                "story": data,
                "account": account,
                "overview": view,
            },
            json_file,
        )
        return
    if png:
        with outputs().writing(Path(png)):
            plots.draw_report(Path(png), metadata.title, curves(data.moments))
        say(f"wrote {png}")
    run = run_section.section(
        account, status, now.timestamp(), is_private=consent.is_private(folder), view=view
    )
    page = render(data, metadata, demo, now.astimezone(UTC), run, None if since else view)
    with outputs().writing(Path(output)):
        Path(output).write_text(page, encoding="utf-8")
    say(f"wrote {output} ({len(page.encode()) / 1000:.0f} kB)")


def _read_demo(file: str) -> DemoResult:
    try:
        return msgspec.json.decode(Path(file).read_bytes(), type=DemoResult)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{file} is not a demo result: {error}", "`p2ptrain demo --json demo.json`"
        ) from None


class ReportMetadata(Struct, frozen=True):
    """The description of a run.

    title: the swarm's name.
    task, strategy: their names on the command line.
    card: the rows of the configuration table.
    links: the current connections, or None if the daemon is not running.
    is_personal: see `strategies.is_personal`.
    mixing: what peers' weights do to the loss here, if the daemon is running and claims no speedup.
    token_bytes: the text in a token, by split.
    scorecard: of a finished table's or picture's result.
    caveats: why the scores may not be those on new data.
    """

    title: str
    task: str
    strategy: str
    card: list[tuple[str, str]]
    links: list[ReportLink] | None = None
    is_personal: bool = False
    mixing: str = ""
    token_bytes: dict[str, float] = {}
    scorecard: Scorecard | None = None
    caveats: tuple[str, ...] = ()


class ReportSection(Struct, frozen=True):
    title: str
    sentences: list[str]
    figures: list[tuple[str, Markup]] = []


def render(
    data: ReportData,
    metadata: ReportMetadata,
    demo: DemoResult | None,
    now: datetime,
    run: run_section.RunSection | None = None,
    view: Overview | None = None,
) -> str:
    """Return the page as self-contained HTML without scripts. A `view` of an ended run gives the dates."""
    pages = Environment(
        loader=PackageLoader("p2ptrain.cli.commands.report", ""), autoescape=True, undefined=StrictUndefined
    )
    pages.filters["coded"] = _mark_code
    length = overview.length(view) if view else ""
    started = datetime.fromtimestamp(view.began if view and view.began and length else data.began, UTC)
    others = sum(peer.trains and bool(peer.peer) for peer in data.peers) - 1
    with_ = f"with {plural(others, 'peer')}" if others > 0 else "alone so far"
    has_only_run = run is not None and bool(run.chart) and not data.peers[0].samples
    with_ = "without training here" if has_only_run else with_
    sections = [
        _progress(data, metadata),
        _comparison(data, metadata, demo),
        _contributions(data, metadata),
        _time(data),
    ]
    if card := metadata.scorecard:
        scores = scores_section.sentences(card), scores_section.figures(card)
        sections.insert(0, ReportSection("The result", *scores))
    if metadata.caveats:
        said = [f"{one[0].upper()}{one[1:]}." for one in metadata.caveats]
        sections.insert(0, ReportSection("What the scores are worth", said))
    return pages.get_template("page.html").render(
        title=metadata.title,
        subtitle=f"{metadata.task} using {metadata.strategy}, {with_}; "
        f"{length or human_seconds(data.seconds)}, started {started:%Y-%m-%d %H:%M} UTC",
        style=Markup(STYLE),  # noqa: S704 - a constant
        numbers=[] if has_only_run else _key_figures(data, metadata),
        run=run,
        sections=[] if has_only_run else sections,
        card=[(CARD_LABELS.get(name, name), text) for name, text in metadata.card],
        date=f"{now:%Y-%m-%d %H:%M} UTC",
    )


def _mark_code(text: str) -> Markup:
    """Escape text, and format the parts between backticks as code."""
    return Markup(re.sub("`([^`]+)`", r"<code>\1</code>", str(escape(text))))  # noqa: S704 - escaped


def _key_figures(data: ReportData, metadata: ReportMetadata) -> list[tuple[str, str]]:
    moments, last = data.moments, since_last_step(data.moments)
    loss = last_known([item.test_loss for item in last])
    accuracy = last_known([item.test_accuracy for item in last])
    where = "test data like this node's" if metadata.is_personal else "test data"
    if loss is None and accuracy is None:
        loss = last_known([item.loss for item in moments])
        accuracy = last_known([item.accuracy for item in moments])
        where = "held-out data"
    is_text = metadata.task in TEXT_TASKS
    token_bytes = metadata.token_bytes.get("test" if where.startswith("test") else "validation")
    return [
        (f"loss, {where}", number(loss)),
        (f"perplexity, {where}", perplexity(loss)) if is_text else (f"accuracy, {where}", percent(accuracy)),
        *([(f"bits per byte, {where}", shown_bits_per_byte(loss, token_bytes))] if token_bytes else []),
        ("samples trained here", f"{moments[-1].samples:,}"),
        ("sent and received", human_bytes(moments[-1].bytes)),
        ("exchanges with peers", f"{data.rounds:,}"),
    ]


def _progress(data: ReportData, metadata: ReportMetadata) -> ReportSection:
    sentence = (
        "Held-out examples are never trained on, but are often too few to show small differences. The test "
        "result is measured at the end, on the task's test data. Gaps show when p2ptrain was not running."
    )
    if metadata.is_personal:
        sentence += " Each member has its own model, trained for and tested on data like its own."
    shown = curves(data.moments)[: len(charts.AXES) if metadata.task in TEXT_TASKS else None]  # no accuracy
    figures = [(chart.title, svg.draw(chart)) for chart in shown]
    return ReportSection("Training progress", [sentence], figures)


def _comparison(data: ReportData, metadata: ReportMetadata, demo: DemoResult | None) -> ReportSection:
    title = "Alone and together"
    speed = [f"{metadata.mixing.capitalize()}."] if metadata.mixing else []
    if data.speed:
        speed = [f"{claims.times_as_fast(*data.speed)}, from measured speeds and gradient noise."]
    if demo is None:
        command = f"p2ptrain demo --task {metadata.task} --strategy {metadata.strategy} --json demo.json"
        return ReportSection(
            title,
            [
                *speed,
                "There is no solo run to compare with, so the effect on model quality is unknown.",
                f"To find out, run `{command}`, then create this report again with `--demo demo.json`.",
            ],
        )
    chart, sentence = comparison_chart(demo)
    return ReportSection(
        title, [*speed, sentence], [(f"Accuracy in a demo: {demo.task} using {demo.strategy}", chart)]
    )


def _contributions(data: ReportData, metadata: ReportMetadata) -> ReportSection:
    own, peers = data.peers[0], [peer for peer in data.peers if peer.trains]
    total = sum(peer.samples for peer in peers)
    sentences = []
    if total:
        sentences.append(
            f"This computer did {charts.shares(peers)[0][2]:.0f} % of the work: it trained on "
            f"{own.samples:,} of the {total:,} samples that all members have reported to it."
        )
    came, went = sum(peer.came for peer in peers), sum(peer.went for peer in peers)
    if came:
        sentences.append(f"Peers joined {_times(came)} and {f'left {_times(went)}' if went else 'stayed'}.")
    figures = [
        ("Samples per member", charts.samples(peers)),
        ("Time online", charts.presence(peers, data.seconds)),
    ]
    if metadata.links:
        figures.append(("Current connections", charts.topology(own.name, metadata.links)))
    elif metadata.links is None:
        sentences.append("Connections are not shown because p2ptrain is not running.")
    else:
        sentences.append("No peers are connected; run `p2ptrain invite` to let others join.")
    return ReportSection("Contributions", sentences, figures)


def _time(data: ReportData) -> ReportSection:
    spent, sentences = data.spent, []
    if data.rounds:
        each = [lasting(part / data.rounds) for part in (spent.training, spent.exchange, spent.waiting)]
        sentences.append(
            "In an average round, this computer trained for {}, exchanged weights for {} "
            "and waited for {}.".format(*each)
        )
    figures = [("This computer", charts.time_spent(spent))] if spent.total else []
    return ReportSection("Where the time went", sentences, figures)


def _times(count: int) -> str:
    return ("", "once", "twice")[count] if count < 3 else f"{count:,} times"


def collect_metadata(folder: SwarmFolder, status: Status | None, own: PeerActivity) -> ReportMetadata:
    """Describe a run from the swarm's folder and the daemon's status, if any. `own` is this node."""
    manifest = folder.manifest()
    names = {peer.peer: peer.name for peer in status.node.peers} if status else {}
    stored = result.read(folder)
    card = score_file.card_of(folder.checkpoint, stored.result.tested_weights if stored else None)
    environment = {
        "parameters": f"{status.node.parameters:,}" if status and status.node.parameters else "",
        "swarm": folder.swarm.hex(),
        "manifest, SHA-256": sha256(folder.stage_manifest()).hexdigest(),
        "this computer": f"{own.name} ({own.peer})",
        "programs": f"p2ptrain {__version__}, torch {package_version('torch') or 'missing'}, "
        f"Python {platform.python_version()}, {platform.system()} {platform.machine()}",
    }
    return ReportMetadata(
        title=manifest.name,
        task=manifest.task,
        strategy=manifest.strategy,
        card=[(name, text) for name, text in (_settings(manifest) | environment).items() if text],
        links=links(status.traffic, names) if status else None,
        is_personal=is_personal(manifest),
        mixing=claims.speed(status.node) if status and not status.node.together.speedup else "",
        token_bytes=trainer_token_bytes.read(folder.checkpoint),
        scorecard=card,
        caveats=data_record.caveats(folder.checkpoint, card),
    )


def links(traffic: Iterable[PeerTraffic], names: Mapping[str, str]) -> list[ReportLink]:
    """Return the current connections without their addresses, because users share reports."""
    return [
        ReportLink(names.get(item.peer) or item.peer[:8], item.path.partition(" ")[0], item.rtt_s)
        for item in traffic
        if item.path
    ]


def _settings(manifest: Manifest) -> dict[str, str]:
    endless = "" if manifest.tokens else "until nothing improves"
    return {
        "task": f"{manifest.task}, version {manifest.task_version}",
        "settings of the task": _format_settings(
            file_tasks.about(manifest.task).shareable(manifest.task_config)
        ),
        "strategy": manifest.strategy,
        "settings of the strategy": _format_settings(manifest.strategy_config),
        "steps of each member": f"{manifest.steps:,}" if manifest.steps else endless,
        "tokens of all members": f"{manifest.tokens:,}" if manifest.tokens else "",
        "training data": _format_settings(
            {name: value for name in PARTITION_FIELDS if (value := getattr(manifest, name))}
        ),
        "seed": str(manifest.seed),
        "weights travel as": manifest.codec,
    }


def _format_settings(settings: Mapping[str, object]) -> str:
    return ", ".join(f"{name}={value}" for name, value in settings.items())
