"""Holds simulated members to their daily budgets, as `daemon/resources` does. Days begin at time 0."""

from p2ptrain.coordination.budget import DAY_S
from p2ptrain.node.lifecycle import State
from p2ptrain.protocol.inputs import Metered
from p2ptrain.protocol.types import Seconds
from p2ptrain.sim.host import Host
from p2ptrain.sim.transfers import SimTransfers


class Meters:
    """Counts the hosts' traffic and tells their nodes, as the daemon does.

    sent_by_day: each host's bytes.
    """

    def __init__(self, transfers: SimTransfers) -> None:
        self._transfers = transfers
        self.sent_by_day: dict[Host, dict[int, int]] = {}
        self._counted: dict[Host, int] = {}

    def observe(self, host: Host, now: Seconds) -> None:
        day = int(now // DAY_S)
        sent = self.sent_by_day.setdefault(host, {})
        sent[day] = sent.get(day, 0) + host.bytes_sent - self._counted.get(host, 0)
        self._counted[host] = host.bytes_sent
        context = host.node.context
        budget = context.pacing.budget.per_day if context.membership.trains(host.peer) else 0
        meter = Metered(budget, max(0, budget - sent[day]), (day + 1) * DAY_S) if budget else Metered()
        self._transfers.is_blocked[host] = meter.is_spent
        is_listening = host.node.state is not State.LEFT and not host.inbox
        if is_listening and meter.differs_from(context.shared_state.meter):
            host.feed(meter)
