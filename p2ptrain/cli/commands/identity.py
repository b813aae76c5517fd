"""`identity`: show, back up or restore this node's identity."""

from pathlib import Path

import click

from p2ptrain.cli.common import subject
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, print_result, say, warn
from p2ptrain.display.formatting import human_bytes
from p2ptrain.home.home import Home, lock_home
from p2ptrain.home.swarms import Swarms
from p2ptrain.operations import backup as backups
from p2ptrain.operations.home import node_identity
from p2ptrain.operations.outputs.guard import Outputs
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import plural


@click.group(epilog="\b\nExamples:\n  p2ptrain identity show\n  p2ptrain identity backup p2ptrain.backup")
def identity() -> None:
    """Show, back up or restore this computer's identity."""


@identity.command("show", epilog="\b\nExample:\n  p2ptrain identity show")
@json_option
@pass_home
def show(home: Home, json_file: str | None) -> None:
    """Show the name and id that peers know this computer by."""
    if not home.identity.exists():
        raise ConfigError("no identity yet", "`p2ptrain start` or `p2ptrain join` creates one")
    name, peer = node_identity(home)
    swarms = [folder.title for folder in Swarms(home.swarms).all()]
    facts = {"name": name, "id": peer, "file": str(home.identity), "swarms": swarms}
    shown = facts | {"swarms": ", ".join(swarms) or "none"}
    print_result(facts, "\n".join(f"{key:<8} {value}" for key, value in shown.items()), json_file)


@identity.command("backup", epilog="\b\nExample:\n  p2ptrain identity backup p2ptrain.backup")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--yes", is_flag=True, help="Overwrite any file, not only this backup's last version.")
@pass_home
def backup(home: Home, file: Path, yes: bool) -> None:
    """Back up the identity, memberships and swarm keys to FILE.

    Anyone with this file can impersonate this computer, so treat it like a password. It contains no weights,
    but can hold parts of your files, and says so.
    """
    for folder in Swarms(home.swarms).all():
        subject.tell_damage(folder)  # a damaged file is damaged in the backup too
    outputs = Outputs("identity backup", backups.origin_of(home), yes)
    outputs.check_all([file])
    with outputs.writing(file):
        swarms = backups.back_up(home, file)
    say(f"wrote {file}: this identity and {plural(swarms, 'swarm')}, without weights or other settings")
    if private := backups.private_contents(file):
        warn("\n  ".join(["of your own files, it holds:", *private]))
    if left_out := backups.left_out_bytes(home, file):
        warn(f"{human_bytes(left_out)} of shared data did not fit: keep a server that has it")
    say("treat it like a password; restore it on any computer with `p2ptrain identity restore FILE`")


@identity.command("restore", epilog="\b\nExample:\n  p2ptrain identity restore p2ptrain.backup")
@click.argument("file", type=click.Path(path_type=Path))
@pass_home
def restore(home: Home, file: Path) -> None:
    """Restore an identity and its swarms from FILE. Stop the daemon first."""
    home.prepare()
    with lock_home(home):
        swarms = backups.restore(home, file)
    say(f"restored the identity and {plural(swarms, 'swarm')}; next: `p2ptrain start`")
    say("never run two computers with the same identity: peers accept only one of them")
