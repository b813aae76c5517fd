"""A run for so many people, hours a day and days: its cycles, its end and its traffic. Needs no torch."""

from math import ceil

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination._history.limits import CYCLE_MAX_S
from p2ptrain.coordination._history.pace import RECORD_BYTES
from p2ptrain.planning import rounds
from p2ptrain.planning.costs import TOGETHER_OVERHEAD, Costs
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import Seconds

HOURS = 4.0
"""The mean stay of sahajBERT's volunteers."""

DAYS = 14.0

CARD = "RTX 4060"
"""A common card with 8 GB."""

CYCLES = 250
"""The knee: twice as many gain little, and half as many begin to cost (measured; see MEASUREMENTS.md)."""

CHEAP_BYTES = 16e9
"""What those cost a member at 125 million parameters. A smaller model gets more cycles for as much."""

VISIT_CYCLES = 16
"""A member that leaves loses half a cycle. With so many in a day's visit, that is 3 % of it."""

ARRIVAL_BYTES = 1.7
"""For each parameter: a snapshot, and the means since it was made (measured)."""


class Group(Struct, frozen=True):
    """`hours` are each person's in a day."""

    people: int
    hours: float = HOURS
    days: float = DAYS

    def steps(self, step_s: Seconds) -> float:
        """Return the steps that all take together."""
        return self.people * self.days * self.hours * 3600 / (step_s * TOGETHER_OVERHEAD)


def with_cycles(manifest: Manifest, cycles: int = 0) -> Manifest:
    """Give a run of `diloco` towards a goal in tokens so many cycles; with 0, the usual number."""
    plan = manifest.plan
    if plan is None or not (manifest._has_history and manifest.tokens):
        return manifest
    member_s = manifest.swarm_steps * plan.step_s / max(1, plan.people)
    longest_s = min(3600 * plan.hours / VISIT_CYCLES or CYCLE_MAX_S, 3 * CYCLE_MAX_S)
    usual = max(CYCLES, CHEAP_BYTES / rounds.cycle_bytes(max(1, plan.parameters)), member_s / longest_s)
    return replace(manifest, plan=replace(plan, cycle_steps=manifest.swarm_steps / (cycles or usual)))


class GroupCosts:
    """Estimates in bytes for the whole of a run with a goal in tokens, and with a server.

    A plan without people counts as a pair that never stops.

    days: of training; the last may be a part.
    sent: by each member. It does not depend on who else is online.
    received: by each member, with its data. It is less for one that often trains alone.
    server_received, server_received_max: if all members train at about the same hours, and if no two ever do.
    """

    def __init__(self, manifest: Manifest) -> None:
        plan = manifest.plan
        assert plan is not None
        costs = Costs(manifest)
        self.people = plan.people or 2
        self.hours = plan.hours or 24.0
        member_s = (costs.steps(self.people) or 0.0) * plan.step_s * TOGETHER_OVERHEAD
        self.days = member_s / 3600 / self.hours

        together = max(2, self.people)
        interval_s = costs.interval_s(together)
        self.cycles = member_s / interval_s if interval_s else 0.0
        self.sent = self.cycles * costs.exchanged(together)
        visits = self.whole_days if self.hours < 24 else 1
        arriving = visits * ARRIVAL_BYTES * plan.parameters
        data = costs.downloaded_data(self.people)
        # Nothing comes back for what goes to the server: each mean, and so all that a lone member sends. The
        # first to come and the last to leave are each taken to be alone for a quarter of their visit.
        for_server = self.sent / self.people
        self.received = self.sent - for_server + arriving + data

        fragments = int(manifest.strategy_config.get("fragments") or rounds._FRAGMENTS)
        records = self.cycles * fragments * RECORD_BYTES * self.people
        self.server_sent = self.people * (records + data * costs._has_founders_data)
        self.server_sent += (self.people - 1) * arriving  # the last to leave still has the weights
        kept = costs._data_bytes * costs._has_founders_data
        self.server_received = self.people * for_server + kept
        self.server_received_max = self.people * self.sent + kept

    @property
    def whole_days(self) -> int:
        return max(1, ceil(round(self.days, 2)))

    @property
    def sent_a_day(self) -> float:
        return self.sent / max(1.0, self.days)
