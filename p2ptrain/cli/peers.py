"""Members as this owner sees them: peers, peers ban|unban|alias.

Who is let go, and who may let others in: swarm revoke|delegate. They work where the root key is.
"""

import click

from p2ptrain.cli.context import daemon_of, find_swarm, tell_daemon
from p2ptrain.cli.groups import WithDefault
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import (
    ask,
    human_bytes,
    human_seconds,
    json_option,
    number,
    percent,
    say,
    table,
    write_json,
)
from p2ptrain.control.api import PeerCommand
from p2ptrain.protocol.errors import ConfigError, NotRunningError


@click.command(
    epilog="\b\nExamples:\n  p2ptrain swarm revoke k3f7q2xw\n  p2ptrain swarm revoke k3f7q2xw --undo"
)
@click.argument("peer")
@click.option("--swarm", "name", metavar="NAME", help="Of which swarm.  [default: the one joined last]")
@click.option("--undo", is_flag=True, help="Let it be a member again.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@home_option
@click.pass_obj
def revoke(home: str | None, peer: str, name: str | None, undo: bool, yes: bool) -> None:
    """Turn the member PEER away for good: the beginning of its id is enough.

    No member connects to it any more, and its certificate is not renewed.
    """
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.peer_book import find_member
    from p2ptrain.net.trust.identity import Identity
    from p2ptrain.protocol.types import peer_text, short

    place = find_home(home)
    folder = find_swarm(home, name)
    folder.need_root("do this on the computer that did")
    found = find_member(folder, peer)
    if found == Identity.load(place.identity).peer:
        raise ConfigError("this computer made the swarm: it cannot be revoked", "`p2ptrain swarm leave`")
    ask(f"Turn {peer_text(found)} away from {folder.title}?", yes or undo)
    folder.decide(lambda state: state.readmit(found) if undo else state.revoke(found))
    say(f"{short(found)} {'is a member again' if undo else 'was revoked'}")
    tell_daemon(place, folder)


@click.command(epilog="\b\nExample:\n  p2ptrain swarm delegate k3f7q2xw")
@click.argument("peer")
@click.option("--swarm", "name", metavar="NAME", help="Of which swarm.  [default: the one joined last]")
@home_option
@click.pass_obj
def delegate(home: str | None, peer: str, name: str | None) -> None:
    """Let the member PEER admit and renew others too: the beginning of its id is enough.

    It can do so for 90 days at a time, while this computer is off. `swarm revoke` ends it.
    """
    from p2ptrain.daemon.home import find_home
    from p2ptrain.daemon.peer_book import find_member
    from p2ptrain.net.trust.certificates import wall_clock
    from p2ptrain.net.trust.identity import Identity
    from p2ptrain.protocol.types import short

    place = find_home(home)
    folder = find_swarm(home, name)
    root = folder.need_root("do this on the computer that did")
    found = find_member(folder, peer)
    if found == Identity.load(place.identity).peer:
        raise ConfigError("this computer made the swarm: it may admit others anyway")
    certificate = root.delegate(found, wall_clock())
    folder.decide(lambda state: state.delegate(certificate))
    say(f"{short(found)} may admit and renew members; invites made from now on name it too")
    tell_daemon(place, folder)


@click.group(
    cls=WithDefault,
    default="list",
    epilog="\b\nExamples:\n  p2ptrain peers\n  p2ptrain peers ban k3f7q2xw\n\n"
    "Without a command: `list`; see `p2ptrain peers list --help`.",
)
def peers() -> None:
    """List the members of the swarm; ban one, or name one yourself."""


@peers.command("list", epilog="\b\nExamples:\n  p2ptrain peers\n  p2ptrain peers list --json")
@json_option
@home_option
@click.pass_obj
def list_(home: str | None, json_file: str | None) -> None:
    """List the members of the swarm as the running daemon knows them."""
    status = daemon_of(home).status()
    if json_file is not None:
        write_json({"peers": status.node.peers, "traffic": status.traffic}, json_file)
        return
    if not status.node.peers:
        say("only you so far; `p2ptrain invite` lets others in")
        return
    traffic = {entry.peer: entry for entry in status.traffic}
    rows = [["", "PEER", "NAME", "PATH", "RTT", "STEP", "LOSS", "ACCURACY", "↑", "↓", "HEARD", "TROUBLE"]]
    for peer in status.node.peers:
        seen = traffic[peer.peer]
        rows.append(
            [
                "●" if peer.connected else "✖",
                peer.short,
                peer.name,
                seen.path or "—",
                "—" if seen.rtt_s is None else f"{1000 * seen.rtt_s:.0f} ms",
                "bootstrap" if not peer.trains else "—" if peer.step is None else str(peer.step),
                number(peer.loss),
                percent(peer.accuracy),
                human_bytes(seen.bytes_sent),
                human_bytes(seen.bytes_received),
                "—" if peer.age_s is None else human_seconds(peer.age_s),
                peer.trouble,
            ]
        )
    click.echo(table(rows, right="    rrrrrrr"))
    say("LOSS and ACCURACY: what each says it reached on held-out data")


@peers.command(epilog="\b\nExample:\n  p2ptrain peers ban k3f7q2xw")
@click.argument("peer")
@home_option
@click.pass_obj
def ban(home: str | None, peer: str) -> None:
    """Have nothing to do with PEER any more: the beginning of its id is enough.

    This computer neither talks to it nor uses its weights, in any swarm. Others go on; whoever made the
    swarm can let a member go for all by `p2ptrain swarm revoke`.
    """
    _decide(home, PeerCommand(peer, ban=True))


@peers.command(epilog="\b\nExample:\n  p2ptrain peers unban k3f7q2xw")
@click.argument("peer")
@home_option
@click.pass_obj
def unban(home: str | None, peer: str) -> None:
    """Talk to PEER again."""
    _decide(home, PeerCommand(peer, ban=False))


@peers.command(
    epilog="\b\nExamples:\n  p2ptrain peers alias k3f7q2xw 'the old laptop'\n  p2ptrain peers alias k3f7q2xw"
)
@click.argument("peer")
@click.argument("name", default="")
@home_option
@click.pass_obj
def alias(home: str | None, peer: str, name: str) -> None:
    """Call PEER by a NAME of your own, which only you see; without one, as it calls itself."""
    _decide(home, PeerCommand(peer, alias=name))


def _decide(home: str | None, command: PeerCommand) -> None:
    """Tell the daemon; without one, write it down for the next."""
    try:
        done = daemon_of(home).peer(command)
    except NotRunningError:
        from p2ptrain.daemon.home import find_home
        from p2ptrain.daemon.peer_book import PeerBook, decide
        from p2ptrain.net.trust.identity import Identity

        place = find_home(home)
        book, here = PeerBook(place.peers), Identity.load(place.identity).peer
        _, done = decide(find_swarm(home, None), book, here, command)
    say(done.message)
