"""Renews a member's certificate. No invite is needed, because mutual TLS has proved the membership."""

from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime

from p2ptrain.net.trust.authority import renewal_due
from p2ptrain.net.trust.certificates import Clock, Membership, check_member, wall_clock
from p2ptrain.protocol.errors import Offence, P2PTrainError, RemoteProtocolError
from p2ptrain.protocol.rate_limit import backoff
from p2ptrain.protocol.types import PeerId, Seconds, short

RENEWAL_CHECK_S: Seconds = 3600.0
"""Computers sleep, so a timer of several days could fire days late (guess)."""

RETRY_FIRST_S: Seconds = 30.0
RETRY_MAX_S: Seconds = 3600.0
"""Ten days remain after the first failure, so hourly retries are enough (guess)."""


class Renewer:
    """Renews `membership` when a third of its life is left, backing off after failures.

    Args:
        issuers: returns the peers to ask, the most promising first.
        ask: asks one of them; raises P2PTrainError.
        keep: stores a new membership and starts presenting it.
        notify: shows the user a message.
    """

    def __init__(
        self,
        membership: Membership,
        issuers: Callable[[], Iterable[PeerId]],
        ask: Callable[[PeerId], Awaitable[Membership]],
        keep: Callable[[Membership], None],
        notify: Callable[[str], None],
        clock: Clock = wall_clock,
    ) -> None:
        self.membership = membership
        self._issuers = issuers
        self._ask = ask
        self._keep = keep
        self._notify = notify
        self._clock = clock
        self._failures = 0

    async def step(self) -> Seconds:
        """Renew if due, and return the delay until the next check."""
        now = self._clock()
        due = renewal_due(self.membership.leaf)
        if now < due:
            return min(RENEWAL_CHECK_S, max(1.0, (due - now).total_seconds()))
        failures = []
        for issuer in self._issuers():
            try:
                fresh = await self._ask(issuer)
                self._check(fresh)
            except P2PTrainError as error:
                failures.append(f"{short(issuer)}: {error.message}")
                continue
            self._keep(fresh)
            self.membership = fresh
            self._failures = 0
            self._notify(f"the certificate was renewed: it is valid until {fresh.member.expires:%Y-%m-%d}")
            return RENEWAL_CHECK_S
        self._failures += 1
        self._notify(_failure_message(self.membership.member.expires, now, failures))
        return backoff(self._failures - 1, RETRY_FIRST_S, RETRY_MAX_S)

    def _check(self, fresh: Membership) -> None:
        """Raise RemoteProtocolError unless swarm, peer and slot are unchanged and it expires later."""
        old = self.membership.member
        new = check_member(self.membership.root, fresh.chain, self._clock())
        if fresh.root != self.membership.root or (new.peer, new.slot) != (old.peer, old.slot):
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate is for another peer")
        if new.expires <= old.expires:
            raise RemoteProtocolError(Offence.FOREIGN, "its certificate would not last longer")


def _failure_message(expires: datetime, now: datetime, failures: list[str]) -> str:
    why = "; ".join(failures) or "no issuer is known to be online"
    if now >= expires:
        return f"the certificate expired on {expires:%Y-%m-%d}: join again with an invite ({why})"
    return f"the certificate expires on {expires:%Y-%m-%d %H:%M} UTC and could not be renewed yet ({why})"
