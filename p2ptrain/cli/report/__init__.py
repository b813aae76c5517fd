"""`report`: summarise a swarm's training in one HTML page."""

from datetime import UTC, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from p2ptrain.cli.context import daemon_status, find_swarm, node_identity, pass_home
from p2ptrain.cli.options import DURATION
from p2ptrain.cli.output import json_option, say, write_json, writing
from p2ptrain.daemon.home import Home
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain.cli.demo import DemoResult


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
    from p2ptrain.cli.report.data import build_report_data
    from p2ptrain.cli.report.page import collect_metadata, render
    from p2ptrain.daemon.history import read, read_sightings
    from p2ptrain.net.trust.certificates import wall_clock

    now = wall_clock()
    folder = find_swarm(home, swarm)
    demo = _read_demo(demo_file) if demo_file else None
    status = daemon_status(home, folder)
    after = (now - timedelta(seconds=since)).timestamp() if since else 0.0
    points = [point for point in read(folder.path) if point.time >= after]
    if not points:
        raise ConfigError("nothing was recorded in that period", "leave out --since, or use a longer period")
    name, peer = (status.name, status.peer) if status else node_identity(home)
    sightings = [item for item in read_sightings(folder.path) if item.time >= after]
    data = build_report_data(points, sightings, name, peer)
    metadata = collect_metadata(folder, status, data.peers[0])
    if json_file is not None:
        write_json({"swarm": folder.swarm.hex(), "facts": metadata, "story": data}, json_file)
        return
    if png:
        from p2ptrain.cli.plots import draw_report

        draw_report(Path(png), metadata.title, data)
        say(f"wrote {png}")
    page = render(data, metadata, demo, now.astimezone(UTC))
    with writing(output):
        Path(output).write_text(page, encoding="utf-8")
    say(f"wrote {output} ({len(page.encode()) / 1000:.0f} kB)")


def _read_demo(file: str) -> "DemoResult":

    from p2ptrain.cli.demo import DemoResult

    try:
        return msgspec.json.decode(Path(file).read_bytes(), type=DemoResult)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{file} is not a demo result: {error}", "`p2ptrain demo --json demo.json`"
        ) from None
