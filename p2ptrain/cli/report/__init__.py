"""`report`: what became of a swarm, as one page to keep, to print or to pass on."""

from datetime import UTC, timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import find_swarm, running_in
from p2ptrain.cli.main import home_option
from p2ptrain.cli.options import DURATION
from p2ptrain.cli.output import json_option, say, write_json
from p2ptrain.protocol.errors import ConfigError

if TYPE_CHECKING:
    from p2ptrain.cli.demo import Result
    from p2ptrain.control.api import Status


@click.command(
    epilog="\b\nExamples:\n  p2ptrain report\n  p2ptrain report friends --since 24h -o friday.html\n"
    "  p2ptrain report --demo demo.json --png curves.png"
)
@click.argument("swarm", required=False)
@click.option("-o", "--output", default="report.html", show_default=True, metavar="FILE", help="The page.")
@click.option("--png", metavar="FILE", help="The curves as a picture too; needs the extra `report`.")
@click.option("--since", type=DURATION, help="Only what happened in the last 24h, 3d …")
@click.option(
    "--demo", "demo_file", metavar="FILE", help="A result of `p2ptrain demo --json`, to compare with."
)
@json_option
@home_option
@click.pass_obj
def report(
    home: str | None,
    swarm: str | None,
    output: str,
    png: str | None,
    since: float | None,
    demo_file: str | None,
    json_file: str | None,
) -> None:
    """Write what became of SWARM, or of the one joined last, as one HTML file for any browser."""
    from p2ptrain.cli.report.data import tell
    from p2ptrain.cli.report.page import gather, render
    from p2ptrain.daemon.history import read, read_sightings
    from p2ptrain.daemon.home import find_home
    from p2ptrain.net.trust.certificates import wall_clock

    now = wall_clock()
    folder = find_swarm(home, swarm)
    demo = _read_demo(demo_file) if demo_file else None
    status = running_in(find_home(home), folder)
    after = (now - timedelta(seconds=since)).timestamp() if since else 0.0
    points = [point for point in read(folder.path) if point.time >= after]
    if not points:
        raise ConfigError("nothing was measured in that time", "leave out --since, or choose a longer one")
    name, peer = _who(home, status)
    sightings = [one for one in read_sightings(folder.path) if one.time >= after]
    story = tell(points, sightings, name, peer)
    facts = gather(folder, status, story.peers[0])
    if json_file is not None:
        write_json({"swarm": folder.swarm.hex(), "facts": facts, "story": story}, json_file)
        return
    if png:
        from p2ptrain.cli.plots import png_draw

        png_draw(Path(png), facts.title, story)
        say(f"wrote {png}")
    page = render(story, facts, demo, now.astimezone(UTC))
    try:
        Path(output).write_text(page, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{output} cannot be written: {error.strerror}") from None
    say(f"wrote {output} ({len(page.encode()) / 1000:.0f} kB)")


def _read_demo(file: str) -> "Result":
    import msgspec

    from p2ptrain.cli.demo import Result

    try:
        return msgspec.json.decode(Path(file).read_bytes(), type=Result)
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(
            f"{file} is no result of a demo: {error}", "`p2ptrain demo --json demo.json`"
        ) from None


def _who(home: str | None, status: "Status | None") -> tuple[str, str]:
    """Return this computer's name and id."""
    if status is not None:
        return status.name, status.peer
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.logs import nickname
    from p2ptrain.net.trust.identity import Identity
    from p2ptrain.protocol.types import peer_text

    place = find_home(home)
    peer = Identity.load(place.identity).peer
    return load_config(place.config).name or nickname(peer), peer_text(peer)
