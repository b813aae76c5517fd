"""How much this computer relays for others, and what to tell the user when a relay's traffic is used up."""

from collections.abc import Callable

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import warning
from p2ptrain.home.config import LimitSettings
from p2ptrain.net.relay.rendezvous import Rendezvous
from p2ptrain.net.relay.server import SESSIONS_MAX, RelayLimits
from p2ptrain.protocol.types import PeerId
from p2ptrain.system import machine

OTHER_FILES = 4096
"""Descriptors for everything else: members' connections in both directions, the page's visitors, files."""

SESSION_BYTES = 48 * 1024
MEMORY_SHARE = 0.25
"""A waiting session takes 23 kB with its two sockets (measured). 2 GB are enough for 64 members."""

SESSIONS_MIN = 64

HOME_SESSIONS_MAX = 256
"""For a computer that trains. Its router remembers every connection, and has room for a few thousand."""


def relay_limits(caps: LimitSettings, *, is_server: bool) -> RelayLimits:
    """Return the user's limits, and as many sessions as this computer's descriptors and memory allow."""
    most = SESSIONS_MAX if is_server else HOME_SESSIONS_MAX
    files = machine.allow_open_files(OTHER_FILES + 2 * most)
    by_files = max(files - OTHER_FILES, files // 2) // 2
    by_memory = int(MEMORY_SHARE * machine.memory().total / SESSION_BYTES)
    return RelayLimits(caps.relay, caps.relay_per_day, max(SESSIONS_MIN, min(most, by_files, by_memory)))


def relay_trouble(rendezvous: Rendezvous, name: Callable[[PeerId], str]) -> Finding | None:
    """Return a warning if this computer's relay, or one that it needs, has used up its traffic."""
    if rendezvous.relay is not None and rendezvous.relay.is_spent:
        return warning(
            "relay",
            "this computer has relayed all that it may today, so some members cannot reach each other",
            "raise `limits.relay_per_day` and restart, or ask those members to open their ports",
        )
    if (relay := rendezvous.caller.spent_relay) is not None:
        return warning(
            "relay",
            f"{name(relay)} has used up its traffic for relaying, so this computer cannot reach some members",
            "open p2ptrain's port in your router (see `p2ptrain doctor`), or ask that member to raise "
            "`limits.relay_per_day`",
        )
    return None
