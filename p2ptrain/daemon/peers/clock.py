"""Notices that this computer's clock is wrong, and that it has been set."""

import asyncio
import re
from collections.abc import Callable, Sequence

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import failure, warning
from p2ptrain.daemon.doctor.reachability import CLOCK_WRONG_S
from p2ptrain.daemon.peers.contacts import saved_contacts
from p2ptrain.display.formatting import human_seconds
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.trust.certificates import Membership, wall_clock
from p2ptrain.protocol.types import Seconds

CHECK_EVERY_S: Seconds = 10.0

SET_S: Seconds = 120.0
"""A smaller jump changes neither a certificate's validity nor a warning."""

SYNCHRONISE = "turn on automatic time synchronisation, and check the time zone"

_DATE = re.compile(r"has expired|expired on|not yet valid|not valid before")
"""How OpenSSL and `check_member` reject the dates of a peer's certificate."""


def blames_a_date(reason: str) -> bool:
    """Return whether a connection failed because this clock disagrees with the peer's certificate."""
    return _DATE.search(reason) is not None


async def watch_clock(on_set: Callable[[], None]) -> None:
    """Call `on_set` whenever the clock jumps. Timers do not follow it, and some wait for an hour."""
    origin = _origin()
    while True:
        await asyncio.sleep(CHECK_EVERY_S)
        before, origin = origin, _origin()
        if abs(origin - before) > SET_S:
            on_set()


def _origin() -> float:
    return wall_clock().timestamp() - loop_time()


def are_all_out_of_date(folder: SwarmFolder) -> bool:
    """Return whether other members are known, and this clock rejects the certificate of each."""
    return bool(saved_contacts(folder, expired=True)) and not saved_contacts(folder)


def clock_trouble(membership: Membership, offsets_s: Sequence[Seconds], rejects_all: bool) -> Finding | None:
    """Return what is wrong with this computer's clock, if anything seems to be.

    Args:
        membership: this node's certificates.
        offsets_s: how far the clocks of some members are ahead of this one.
        rejects_all: no member has connected, and `are_all_out_of_date`.
    """
    now = wall_clock()
    says = f"this computer's clock says {now:%Y-%m-%d}"
    if_wrong = "correct the clock; if it is right, `p2ptrain join` a current link"
    if now < membership.begins:
        return failure("clock", f"{says}, which is before it joined", SYNCHRONISE)
    if now >= membership.member.expires:
        return failure("clock", f"{says}, when its certificate has expired", if_wrong)
    if rejects_all:
        return warning("clock", f"{says}, when no other member's certificate is valid", if_wrong)
    # The smallest offset counts, because a member may be wrong or lying.
    offset_s = min(offsets_s, key=abs, default=0.0)
    if abs(offset_s) <= CLOCK_WRONG_S:
        return None
    side = "behind" if offset_s > 0 else "ahead of"
    whose = "another member's" if len(offsets_s) == 1 else "other members'"
    seen = f"this computer's clock is {human_seconds(abs(offset_s))} {side} {whose}"
    return failure("clock", seen, f"on the computer that is wrong, {SYNCHRONISE}")
