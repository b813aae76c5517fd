"""`status`: what the daemon is doing, why, and until when."""

import contextlib
import sys
import time
from datetime import datetime
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import daemon_of
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import (
    LINE_CHARS_MAX,
    Exit,
    human_bytes,
    human_seconds,
    json_option,
    number,
    paint,
    percent,
    write_json,
)
from p2ptrain.cli.progress import others_speak, waiting
from p2ptrain.control import formatting
from p2ptrain.control.formatting import clock
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean

if TYPE_CHECKING:
    from p2ptrain.control.api import DeviceView, Status
    from p2ptrain.control.client import Client

GLYPHS = {"starting": "◌", "paused": "◌", "recovering": "✖"}
"""With the word beside it; all other states are as they should be."""

COLOURS = {"starting": "warning", "paused": "warning", "recovering": "failure"}
TROUBLE = ("disk_full",)
"""Reasons that need the owner."""

WATCH_EVERY_S = 1.0
TO_THE_TOP = "\x1b[H\x1b[J"


@click.command(
    epilog="\b\nExamples:\n  p2ptrain status\n  p2ptrain status --watch\n"
    "  p2ptrain status --json | jq .node.state\n  p2ptrain status --watch --json day.jsonl"
)
@click.option("--watch", is_flag=True, help="Show it again every second; with --json, a line of JSON each.")
@json_option
@home_option
@click.pass_obj
def status(home: str | None, watch: bool, json_file: str | None) -> None:
    """Show what the daemon is doing, why, and until when."""
    client = daemon_of(home)
    if watch:
        if json_file is not None:
            return _record(client, json_file)
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                shown = show_status(client.status())
                click.echo(f"{TO_THE_TOP if sys.stdout.isatty() else ''}{shown}\n")
                time.sleep(WATCH_EVERY_S)
        return
    answer = client.status()
    if json_file is not None:
        write_json(answer, json_file)
    else:
        click.echo(show_status(answer))
    if answer.node.state == "recovering" or answer.manners.reason in TROUBLE:
        raise click.exceptions.Exit(Exit.UNHEALTHY)


def _record(client: "Client", json_file: str) -> None:
    """Write what happens until the daemon ends or Ctrl+C, for `read_recording` and for `top --recorded`."""
    try:
        with (
            waiting("recording; Ctrl+C ends it") if json_file != "-" else others_speak(),
            contextlib.suppress(KeyboardInterrupt),
            open(1 if json_file == "-" else json_file, "wb", closefd=json_file != "-") as file,
        ):
            for line in client.lines():
                file.write(line)
                file.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ConfigError(f"{json_file} cannot be written: {error.strerror}") from None


def headline(status: "Status") -> str:
    """Write the state and how far training is, in one line."""
    node = status.node
    glyph = paint(GLYPHS.get(node.state, "●"), COLOURS.get(node.state, "ok"))
    state = f"{node.state} ".ljust(10)
    if node.state == "serving":
        return f"{glyph} {state}{status.swarm.name}"
    of = f" of {node.steps}" if node.steps else ""
    measured = "" if node.measured_step in (None, node.step) else f" (step {node.measured_step})"
    return (
        f"{glyph} {state}{status.swarm.name}   step {node.step}{of}   "
        f"held out: loss {number(node.loss)}, accuracy {percent(node.accuracy)}{measured}"
    )


def show_status(status: "Status") -> str:
    """Write a status for people."""
    node = status.node
    admits = "admits, " if node.state == "serving" and status.swarm.issuer else ""
    lines = [
        ("why", f"{admits}{node.reason}{_until(node.until)}"),
        *(("warning", one) for one in status.warnings),
        ("this PC", "   ".join([status.name, *map(_device, status.devices)])),
        ("rules", _rules(status)),
        ("network", _network(status)),
        ("LAN", status.lan or "unknown"),
        ("internet", status.outside or "unknown"),
    ]
    if node.state != "serving":
        lines[1:1] = [
            ("now", node.activity),
            ("together", formatting.speed(node)),
            ("", formatting.limit(node.together)),
        ]
        lines += [
            ("exchanges", formatting.exchanges(node)),
            ("you gave", _given(status)),
            ("saved", f"step {node.saved_step}"),
        ]
    if node.test_accuracy is not None or node.test_loss is not None:
        like = " like its own" if node.is_personal else ""
        measured = f"loss {number(node.test_loss)}, {percent(node.test_accuracy)} on test data{like}"
        lines.append(("result", measured))
    rest = [f"  {name:<11} {clean(text, LINE_CHARS_MAX)}" for name, text in lines if text]
    return "\n".join([headline(status), *rest])


def _device(device: "DeviceView") -> str:
    """`RTX 3060 74 % (at most 80 %), 5.1 GB of 12 GB, 61 °C`."""
    busy = "" if device.busy is None else f" {100 * device.busy:.0f} %"
    if device.own is not None:
        busy = f": p2ptrain takes {100 * device.own:.0f} % of all cores"
    duty = "" if device.duty >= 1 else f" (at most {100 * device.duty:.0f} %)"
    if device.own is not None and duty:
        duty = f" (works {100 * device.duty:.0f} % of the time)" if device.duty else ""
    facts = [f"{device.name}{busy}{duty}"]
    if device.own is not None and device.busy is not None:
        facts.append(f"all programs {100 * max(device.busy, device.own):.0f} %")
    if device.memory_used is not None and device.memory_total is not None:
        facts.append(f"{human_bytes(device.memory_used)} of {human_bytes(device.memory_total)}")
    if device.temperature_c is not None:
        facts.append(f"{device.temperature_c:.0f} °C")
    return ", ".join(facts)


def _rules(status: "Status") -> str:
    """What the owner's rules see, unless it is why nothing is done: that stands above already."""
    manners = status.manners
    if manners.sentence and manners.sentence in status.node.reason:
        return ""
    seen = ", ".join(rule.seen for rule in manners.rules if rule.verdict != "unknown")
    held = f"{manners.sentence}{_until(manners.until)}" if manners.reason else ""
    return "; ".join(filter(None, [held or seen, manners.next]))


def _network(status: "Status") -> str:
    peers, line = status.node.peers, status.line
    connected = sum(peer.connected for peer in peers)
    relayed = sum(one.path.startswith("relay") for one in status.traffic)
    through = f", {relayed} through a relay" if relayed else ""
    now = f"now ↑ {human_bytes(line.up)}/s  ↓ {human_bytes(line.down)}/s   " if line.up or line.down else ""
    quota = f"   today {human_bytes(line.today)} of {human_bytes(line.today_max)}" if line.today_max else ""
    return (
        f"{connected} of {len(peers)} peers connected{through}   {now}"
        f"since the start ↑ {human_bytes(status.bytes_sent)}  ↓ {human_bytes(status.bytes_received)}{quota}"
    )


def _given(status: "Status") -> str:
    """Samples that this computer trained on, and their share of all that members report."""
    node = status.node
    everyone = node.samples + sum(peer.samples or 0 for peer in node.peers)
    share = f", {100 * node.samples / everyone:.1f} % of the swarm's" if node.samples < everyone else ""
    by = f", started by {status.started_by}" if status.started_by else ""
    return f"{node.samples:,} samples{share}   up {human_seconds(status.uptime_s)}{by}"


def _until(when: str) -> str:
    """Write a moment in local time, and how far it is; whatever is no time stays as it is."""
    if not when:
        return ""
    try:
        moment = datetime.fromisoformat(when)
    except ValueError:
        return f" ({when})"
    now = datetime.now().astimezone()
    left = (moment.astimezone() - now).total_seconds()
    more = f", in {human_seconds(left)}" if left > 0 else ""
    return f" (until {clock(moment.astimezone(), now)}{more})"
