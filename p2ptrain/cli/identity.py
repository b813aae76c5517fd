"""Who this computer is to others: identity show|backup|restore."""

from pathlib import Path

import click

from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import json_option, say, write_json
from p2ptrain.protocol.errors import ConfigError


@click.group(epilog="\b\nExamples:\n  p2ptrain identity show\n  p2ptrain identity backup p2ptrain.backup")
def identity() -> None:
    """Show, back up or restore who this computer is to others."""


@identity.command("show", epilog="\b\nExample:\n  p2ptrain identity show")
@json_option
@home_option
@click.pass_obj
def show(home: str | None, json_file: str | None) -> None:
    """Show the name and the id by which others know this computer."""
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.logs import nickname
    from p2ptrain.daemon.swarms import Swarms
    from p2ptrain.net.trust.identity import Identity
    from p2ptrain.protocol.types import peer_text

    place = find_home(home)
    if not place.identity.exists():
        raise ConfigError("this computer is nobody yet", "`p2ptrain start` or `p2ptrain join` begins")
    peer = Identity.load(place.identity).peer
    facts = {
        "name": load_config(place.config).name or nickname(peer),
        "id": peer_text(peer),
        "file": str(place.identity),
        "swarms": [folder.title for folder in Swarms(place.swarms).all()],
    }
    if json_file is not None:
        write_json(facts, json_file)
        return
    for name, value in facts.items():
        click.echo(f"{name:<8} {', '.join(value) or 'none' if isinstance(value, list) else value}")


@identity.command("backup", epilog="\b\nExample:\n  p2ptrain identity backup p2ptrain.backup")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--yes", is_flag=True, help="Write over a file that is there.")
@home_option
@click.pass_obj
def backup(home: str | None, file: Path, yes: bool) -> None:
    """Write into FILE what cannot be made again: this identity, its memberships, the keys of its swarms.

    Whoever has the file can be this computer: keep it like a password. Weights are not in it.
    """
    from p2ptrain.daemon.backup import back_up
    from p2ptrain.daemon.home import find_home

    if file.exists() and not yes:
        raise ConfigError(f"{file} exists already", "name another file, or say --yes")
    swarms = back_up(find_home(home), file)
    say(f"wrote {file}: this identity and {swarms} swarm{'' if swarms == 1 else 's'}")
    say("keep it like a password; `p2ptrain identity restore FILE` brings it back, also on another computer")


@identity.command("restore", epilog="\b\nExample:\n  p2ptrain identity restore p2ptrain.backup")
@click.argument("file", type=click.Path(path_type=Path))
@home_option
@click.pass_obj
def restore(home: str | None, file: Path) -> None:
    """Be again who FILE says, in the swarms that it names. The daemon must not run."""
    from p2ptrain.daemon import backup as backups
    from p2ptrain.daemon.daemon import only_one
    from p2ptrain.daemon.home import find_home

    place = find_home(home)
    place.prepare()
    with only_one(place):
        swarms = backups.restore(place, file)
    say(f"restored, with {swarms} swarm{'' if swarms == 1 else 's'}; next: `p2ptrain start`")
    say("never let two computers run with the same identity: others believe only one of them")
