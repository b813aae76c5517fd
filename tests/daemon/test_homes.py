"""Real daemons find each other through a bootstrap, behind several kinds of router."""

import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest

from lab.daemon.homes import Daemon
from lab.net.nat_lab import Lab, needs_lab
from p2ptrain.control.api import Status
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission.invite import Invite, decode_invite

pytestmark = [
    pytest.mark.usefixtures("forked_trainers"),
    pytest.mark.nat,
    needs_lab,
]

ACCEPTED = ("caught_up", "averaged", "adopted")
"""Events that show that a peer's weights were accepted."""


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with Lab() as lab:
        yield lab


async def bootstrap_in(lab: Lab, folder: Path, *words: str) -> tuple[Daemon, str]:
    """Create a swarm on a public host, and return its bootstrap and an invite."""
    daemon = Daemon(lab.home("bootstrap"), folder)
    daemon.create_swarm()
    await daemon.start("bootstrap", *words)
    await daemon.until(lambda status: status.node.state == "serving", "it does not serve")
    return daemon, await daemon.invite()


def vias(status: Status) -> list[str]:
    return [address for address in status.addresses if address.startswith("via:")]


def is_direct(path: str) -> bool:
    return path.split(" ")[0] in ("direct", "reverse")


def paths(status: Status, peer: str) -> str:
    return next((one.path for one in status.traffic if one.peer == peer), "")


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [
        pytest.param(("open", "open"), ("direct",), marks=pytest.mark.thorough),
        pytest.param(("port-preserving", "open"), ("direct", "reverse"), marks=pytest.mark.thorough),
        (("port-preserving", "port-preserving"), ("punched", "relay")),
        pytest.param(("symmetric", "symmetric"), ("relay",), marks=pytest.mark.thorough),
    ],
    ids=lambda value: "-".join(value),
)
async def test_a_new_member_receives_weights_through_nat(
    kinds: tuple[str, str], expected: tuple[str, ...], lab: Lab, tmp_path: Path, shorten: Callable[..., None]
) -> None:
    """The time is printed but not asserted. The relay failover test also covers two symmetric NATs."""
    if "open" in kinds:  # on a busy machine, a punched hole would overtake the preferred route, and stay
        shorten("net.reach.connector.STAGGER_S", 3.0)
    bootstrap, invite = await bootstrap_in(lab, tmp_path)
    first, second = (Daemon(lab.home(name, kind), tmp_path) for name, kind in zip("ab", kinds, strict=True))
    await first.command("join", invite, "--yes")
    await first.start("start")
    there = await first.until(
        lambda s: s.node.best_loss is not None and any(p.connected for p in s.node.peers), "it does not train"
    )
    began = time.monotonic()
    await second.start("join", invite, "--yes", "--start")
    taken: list[str] = []

    def contributed(status: Status) -> bool:
        taken[:] = [name for name in ACCEPTED if status.notes.get(name)]
        return bool(taken)

    status = await second.until(contributed, "no weights were accepted")
    seconds = time.monotonic() - began
    route = paths(status, there.peer)
    sys.stdout.write(f"\n{' and '.join(kinds)}: {seconds:.1f} s from `join` to `{taken[0]}`, {route}\n")
    await second.until(  # a relay may win the race by a moment, and is soon replaced
        lambda s: paths(s, there.peer).partition(" ")[0] in expected, f"it is not reached by {expected}"
    )
    served = await bootstrap.until(lambda s: len(s.node.peers) == 2, "it does not list both peers")
    assert served.trainer_pid is None
    assert [peer.trains for peer in status.node.peers].count(False) == 1


async def invite_of(daemon: Daemon, *words: str) -> Invite:
    made = msgspec.json.decode(await daemon.command("invite", "--json", *words))
    return decode_invite(made["invite"])


@pytest.mark.usefixtures("short_timers")
@pytest.mark.thorough  # cli/test_bootstrap.py covers this without routers
async def test_a_bootstrap_admits_members_while_the_founder_is_offline(lab: Lab, tmp_path: Path) -> None:
    """The founder's router maps a port. The guest is behind a symmetric NAT."""
    founder, bootstrap, guest = (
        Daemon(lab.home(name, kind), tmp_path)
        for name, kind in (("founder", "mapper"), ("bootstrap", "open"), ("guest", "symmetric"))
    )
    founder.create_swarm()
    await founder.start("start", "--paused")
    outside = founder.home.outside
    await founder.until(lambda s: s.addresses[0].startswith(f"{outside}:"), "its router opens no port")
    await bootstrap.start("bootstrap", (await invite_of(founder, "--role", "issuer")).encode())
    appointed = await bootstrap.until(lambda s: s.swarm.issuer, "the founder does not appoint it")
    await founder.until(lambda s: outside in s.outside, "the dial-back failed")
    saved = Swarms(founder.folder / "swarms").find(None)  # `invite` reads contacts from disk
    await founder.until(lambda _: saved.contacts(), "the bootstrap's contact is not saved")
    invite = await invite_of(founder)
    assert [entry.host for entry in invite.entry_points][:2] == [bootstrap.home.address, outside]
    await founder.stop()
    await guest.command("join", invite.encode(), "--yes")
    await guest.start("start", "--paused")
    await guest.until(lambda s: paths(s, appointed.peer).startswith("direct"), "it does not join")
    await founder.start("start", "--paused")
    founded = await founder.until(lambda s: len(s.node.peers) == 2, "it does not know both")
    await guest.until(lambda s: is_direct(paths(s, founded.peer)), "the route stays relayed")
    await guest.until(vias, "it reserves no relay")


async def test_exchanges_survive_the_loss_of_a_relay(lab: Lab, tmp_path: Path) -> None:
    """Two unreachable peers hold reservations at two relays, and the one in use is killed."""
    one, invite = await bootstrap_in(lab, tmp_path)
    other, first, second = (
        Daemon(lab.home(name, kind), tmp_path)
        for name, kind in (("other", "open"), ("a", "symmetric"), ("b", "symmetric"))
    )
    await other.start("bootstrap", (await invite_of(one, "--role", "issuer")).encode())
    served = await other.until(lambda s: s.swarm.issuer, "it is not appointed")
    for daemon in (first, second):
        await daemon.start("join", invite, "--yes", "--start")
    peer = (await second.until(lambda s: len(vias(s)) == 2, "it has fewer than two relays")).peer
    before = await first.until(
        lambda s: len(vias(s)) == 2 and s.notes.get("averaged") and paths(s, peer).startswith("relay"),
        "they do not exchange anything through a relay",
    )
    lost = paths(before, peer).split()[-1]
    await (other if served.peer.startswith(lost) else one).kill()
    averaged = before.notes["averaged"]
    after = await first.until(
        lambda s: s.notes["averaged"] > averaged + 2 and lost not in paths(s, peer), "the exchange ended"
    )
    assert paths(after, peer).startswith("relay through")


async def test_a_member_joins_through_a_web_only_firewall_and_notices_an_outage(
    lab: Lab, tmp_path: Path
) -> None:
    _, invite = await bootstrap_in(lab, tmp_path, "--port", "443")
    guest = Daemon(lab.home("guest", "symmetric"), tmp_path)
    guest.home.router.nft('insert rule inet filter forward iifname "lan" tcp dport != { 80, 443 } drop')
    await guest.start("join", invite, "--yes", "--start")
    await guest.until(
        lambda s: vias(s) and s.node.state == "training", "it cannot be called through the relay"
    )
    guest.home.cut()
    await guest.until(lambda s: "no network" in s.node.reason, "the outage is not reported")
