"""`swarm summaries`: list, withdraw and drop the members' summaries."""

from typing import NamedTuple

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.options import swarm_option
from p2ptrain.cli.common.output import json_option, say, write_json
from p2ptrain.cli.main import DefaultGroup
from p2ptrain.display.formatting import human_bytes, table
from p2ptrain.home.home import Home
from p2ptrain.operations.home import daemon_status, find_swarm, node_identity
from p2ptrain.operations.swarms import summaries as work
from p2ptrain.protocol.types import peer_text


class Listed(NamedTuple):
    """A summary, with the names of its fields in JSON. The second counts examples of any kind."""

    peer: str
    pictures: int
    bytes: int
    left_out: str


@click.group(
    cls=DefaultGroup,
    default="list",
    epilog="\b\nExamples:\n  p2ptrain swarm summaries\n  p2ptrain swarm summaries withdraw\n\n"
    "The default command is `list`; see `p2ptrain swarm summaries list --help`.",
)
def summaries() -> None:
    """List, withdraw or drop summaries of pictures or adapters."""


@summaries.command("list", epilog="\b\nExample:\n  p2ptrain swarm summaries list --json")
@swarm_option
@json_option
@pass_home
def list_(home: Home, name: str | None, json_file: str | None) -> None:
    """List the members' summaries on this computer, and say what one reveals."""
    folder = find_swarm(home, name)
    work.check_solved(folder)
    status, (own_name, me) = daemon_status(home, folder), node_identity(home)
    names = {one.peer: one.name for one in (status.node.peers if status else ())} | {me: f"{own_name} (you)"}
    found = [
        Listed(peer_text(peer), entry.examples, entry.summary.size_bytes if entry.summary else 0, reason)
        for peer, (entry, reason) in sorted(work.standings(home, folder).items())
    ]
    if json_file is not None:
        return write_json({"summaries": [one._asdict() for one in found]}, json_file)
    rows = [
        [peer[:8], names.get(peer, ""), f"{examples:,}", human_bytes(size), reason]
        for peer, examples, size, reason in found
    ]
    head = ["MEMBER", "NAME", folder.manifest().traits.examples.upper(), "SIZE", "LEFT OUT"]
    click.echo(table([head, *rows], right="  rr") if rows else "no summaries yet")
    return say("\n".join(work.what_a_summary_reveals(folder.manifest())))


@summaries.command(epilog="\b\nExample:\n  p2ptrain swarm summaries withdraw")
@swarm_option
@click.option("--undo", is_flag=True, help="Give a summary again.")
@pass_home
def withdraw(home: Home, name: str | None, undo: bool) -> None:
    """Take your summary out of the model. You stay a member, and keep getting the model."""
    work.withdraw(home, find_swarm(home, name), undo=undo)


@summaries.command(epilog="\b\nExample:\n  p2ptrain swarm summaries drop k3f7q2xw")
@click.argument("peer")
@swarm_option
@click.option("--undo", is_flag=True, help="Let its summary count again.")
@pass_home
def drop(home: Home, peer: str, name: str | None, undo: bool) -> None:
    """Leave the summary of PEER out of everybody's model. Only the founder can do this."""
    work.drop(home, find_swarm(home, name), peer, undo=undo)
