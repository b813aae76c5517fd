"""`status`: what the daemon is doing, and why."""

import contextlib
import sys
import textwrap
import time
from datetime import datetime
from pathlib import Path

import click

from p2ptrain.cli.common import status_in_brief, streams
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import Exit, json_option, outputs, verbose_option, write_json
from p2ptrain.cli.common.progress import status_line_hidden, waiting
from p2ptrain.cli.common.status_in_brief import state_of, until
from p2ptrain.control import build
from p2ptrain.control.api import Contribution, DeviceView, Status
from p2ptrain.control.client import Client
from p2ptrain.display import (
    brevity,
    claims,
    curve,
    formatting,
    history,
    overview,
    progress,
    run_status,
    scorecard,
    scores,
)
from p2ptrain.display import roster as display_roster
from p2ptrain.display.formatting import human_bytes, human_seconds
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import LINE_CHARS_MAX
from p2ptrain.operations.home import connect
from p2ptrain.protocol.errors import ControlError, writing
from p2ptrain.protocol.types import clean, plural

UNHEALTHY_REASONS = ("disk_full",)
"""Pause reasons that need the user's attention."""

AWAY_WIDTH, SAMPLE_WIDTH = 79, 63
WATCH_EVERY_S = 1.0
FILE = click.Path(dir_okay=False, path_type=Path)
CLEAR_SCREEN = "\x1b[H\x1b[J"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain status\n  p2ptrain status --watch\n"
    "  p2ptrain status --json | jq .node.state\n  p2ptrain status --watch --json day.jsonl"
)
@click.option("--watch", is_flag=True, help="Refresh every second; with --json, write JSON lines.")
@json_option
@verbose_option()
@pass_home
def status(home: Home, watch: bool, json_file: str | None) -> None:
    """Show what the daemon is doing, why, and until when."""
    client = connect(home)
    describe = status_in_brief.describe if brevity.is_on() else format_status
    if watch:
        if json_file is not None:
            return _record(client, json_file)
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                shown = describe(build.with_warning(client.status()))
                click.echo(f"{CLEAR_SCREEN if sys.stdout.isatty() else ''}{shown}\n")
                time.sleep(WATCH_EVERY_S)
        return
    current = build.with_warning(client.status())
    if json_file is not None:
        write_json(current, json_file)
    else:
        click.echo(describe(current))
        if sys.stdout.isatty() and not brevity.is_on():  # the summary of an absence has been seen
            with contextlib.suppress(ControlError):  # it may just have stopped
                client.seen()
    if current.is_failing or current.manners.reason in UNHEALTHY_REASONS:
        raise click.exceptions.Exit(Exit.UNHEALTHY)


def _record(client: Client, json_file: str) -> None:
    """Record until the daemon stops or Ctrl+C, in the format of `read_recording` and `top --recorded`."""
    from p2ptrain.operations.outputs import likeness

    if json_file != "-":
        outputs().check(Path(json_file), likeness.recording)
    with (
        writing(json_file) if json_file == "-" else outputs().writing(Path(json_file)),
        streams.closed_pipes(),
        waiting("recording; press Ctrl+C to stop") if json_file != "-" else status_line_hidden(),
        contextlib.suppress(KeyboardInterrupt),
        open(1 if json_file == "-" else json_file, "wb", closefd=json_file != "-") as file,
    ):
        for line in client.lines():
            file.write(line)
            file.flush()


def headline(status: Status, now: float | None = None) -> str:
    """Return the state, the step and the loss in one line. `now` is Unix time."""
    node, run, now = status.node, progress.progress_of(status), now or datetime.now().timestamp()
    if node.state == "serving":
        return state_of(status)
    of = f" of {node.steps}" if node.steps else ""
    if status.overview and (common := scores.swarms(status)):
        loss = _aged(
            overview.score(status.overview, now), None if status.overview.ended else common.time, now
        )
        return f"{state_of(status)}   step {node.step}{of}   {loss}"
    step = "" if node.measured_step in (None, node.step) else f"step {node.measured_step}"
    when = ", ".join(filter(None, (step, progress.ago(progress.measured(run), now))))
    loss = scores.own(status, run.token_bytes)
    loss = _aged(f"{loss} ({when})" if when else loss, progress.measured(run), now)
    return f"{state_of(status)}   step {node.step}{of}   {loss}"


def format_status(status: Status, now: float | None = None) -> str:
    node, run, now = status.node, progress.progress_of(status), now or datetime.now().timestamp()
    admits = "admitting, " if node.state == "serving" and status.swarm.issuer else ""
    lines = [
        ("why", f"{admits}{node.reason}{until(node.until)}"),
        *(("warning", one.text) for one in run_status.warnings(status)),
        (
            "members",
            display_roster.head_count(roster) if len(roster := display_roster.members(status)) > 1 else "",
        ),
        ("this PC", "   ".join([status.name, *map(_device, status.devices)])),
        ("role", status.role.why and f"{status.role.name}: {status.role.why}"),
        ("advice", status.role.advice),
        ("rules", _rules(status)),
        ("network", _network(status)),
        ("LAN", status.lan or "unknown"),
        ("internet", status.outside or "unknown"),
    ]
    if node.state != "serving":
        lines[1:1] = [
            ("speed" if node.together.speedup else "together", claims.speed(node)),
            ("", claims.limit(node.together)),
        ]
        lines += [
            ("exchanges", "" if node.chats else formatting.exchanges(node)),
            ("contributed", _contribution(status)),
            ("saved", f"step {node.saved_step}"),
        ]
    lines[1:1] = [
        ("now", run_status.activity(status)),
        ("race", node.race),
        ("download", history.download(status)),
    ]
    if lost := history.lost(status):
        lines.append(("lost", f"{lost} that were in this computer's weights are not in the model"))
    lines.append(("export", scores.kept(status, now)))
    if node.test_accuracy is not None or node.test_loss is not None:
        measured = progress.quality(
            node.test_loss, node.test_accuracy, is_text=run.is_text, token_bytes=run.test_token_bytes
        )
        lines.append(("result", f"{measured} on {scores.tested_on(status)}"))
    if card := status.scorecard:
        lines += [("", scorecard.summary(card)), ("classes", scorecard.failing(card))]
        lines.append(("", scores.unseen(node.chats.unseen if node.chats else None)))
        lines.append(("worth it?", scorecard.worth(card)))
    lines[:0] = [
        ("trains", overview.subject(status.overview) if status.overview else ""),
        ("swarm", run_status.swarms_result(status)),
        ("work", run_status.work(status, now)),
        ("progress", progress.sentence(run, now)),
        ("model", curve.trend(status.account)),
        ("metrics", scores.own_metrics(status.node.metrics)),
    ]
    lines.insert(0, ("overall", scores.overall(node, is_text=run.is_text)))
    lines.append(("credit", formatting.credit(status.credit)))
    lines += [("milestone", formatting.milestone(one)) for one in status.milestones[-1:]]
    away = ["", *textwrap.wrap(clean(status.away, LINE_CHARS_MAX), AWAY_WIDTH)] if status.away else []
    rest = [f"  {name:<11} {clean(text, LINE_CHARS_MAX)}" for name, text in lines if text]
    return "\n".join([headline(status, now), *rest, *_sample(status, now), *away])


def _aged(text: str, time: float | None, now: float) -> str:
    """Dim a figure that is old."""
    return click.style(text, dim=True) if progress.is_old(time, now) else text


def _sample(status: Status, now: float) -> list[str]:
    """Quote the model, behind a bar so that it cannot pass for a line of the status."""
    if (sample := status.sample) is None or not sample.text:
        return []
    rows = textwrap.wrap(
        clean(" ".join(sample.text.split()), LINE_CHARS_MAX), SAMPLE_WIDTH, max_lines=3, placeholder=" …"
    )
    written = None if status.node.state == "finished" else sample.time
    title = f"  {'sample':<11} at step {sample.step}, {progress.sample_age(sample.time, now)}"
    return [title, *(f"  {'':<11} | {_aged(row, written, now)}" for row in rows)]


def _device(device: DeviceView) -> str:
    """Format a device, as in `RTX 3060 74 % (at most 80 %), 5.1 GB of 12 GB, 61 °C`."""
    busy = "" if device.busy is None else f" {100 * device.busy:.0f} %"
    if device.own is not None:
        busy = f": p2ptrain uses {100 * device.own:.0f} % of all cores"
    duty = "" if device.duty >= 1 else f" (at most {100 * device.duty:.0f} %)"
    if device.own is not None and duty:
        duty = f" (active {100 * device.duty:.0f} % of the time)" if device.duty else ""
    facts = [f"{device.name}{busy}{duty}"]
    if device.own is not None and device.busy is not None:
        facts.append(f"all programs {100 * max(device.busy, device.own):.0f} %")
    if device.memory_used is not None and device.memory_total is not None:
        facts.append(f"{human_bytes(device.memory_used)} of {human_bytes(device.memory_total)}")
    if device.temperature_c is not None:
        facts.append(f"{device.temperature_c:.0f} °C")
    return ", ".join(facts)


def _rules(status: Status) -> str:
    """Describe the resource policy's state, unless the `why` line already does."""
    policy = status.manners
    if policy.sentence and policy.sentence in status.node.reason:
        return ""
    seen = ", ".join(rule.seen for rule in policy.rules if rule.verdict != "unknown")
    restriction = f"{policy.sentence}{until(policy.until)}" if policy.reason else ""
    return "; ".join(filter(None, [restriction or seen, policy.next]))


def _network(status: Status) -> str:
    peers, line = status.node.peers, status.line
    connected = sum(peer.connected for peer in peers)
    servers = sum(peer.connected and not peer.trains for peer in peers)
    among = f", including {plural(servers, 'server')}" if servers else ""
    relayed = sum(entry.path.startswith("relay") for entry in status.traffic)
    through = f", {relayed} through a relay" if relayed else ""
    now = f"now ↑ {human_bytes(line.up)}/s  ↓ {human_bytes(line.down)}/s   " if line.up or line.down else ""
    quota = f"   today {human_bytes(line.today)} of {human_bytes(line.today_max)}" if line.today_max else ""
    return (
        f"{connected} of {len(peers)} peers connected{among}{through}   {now}"
        f"since start ↑ {human_bytes(status.bytes_sent)}  ↓ {human_bytes(status.bytes_received)}{quota}"
    )


def _contribution(status: Status) -> str:
    """Describe this node's samples and their share of the total that members report."""
    node = status.node
    part = status.contribution or Contribution(node.samples, node.samples, 100.0)
    is_unreported = node.samples and not part.samples  # restarted, and not evaluated yet
    share = (
        f", {part.percent:.1f} % of the total at the last reports"
        if part.samples < part.total and not is_unreported
        else ""
    )
    by = f", started by {status.started_by}" if status.started_by else ""
    return f"{node.samples:,} samples{share}   up {human_seconds(status.uptime_s)}{by}"
