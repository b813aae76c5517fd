"""A run for so many people, hours a day and days: its cycles, its end and its traffic. Needs no torch."""

from math import ceil, comb

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.planning import rounds
from p2ptrain.planning.costs import START_S, TOGETHER_OVERHEAD, Costs
from p2ptrain.protocol.manifest import Dates, Manifest
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.diloco.history.limits import CYCLE_MAX_S
from p2ptrain.strategies.diloco.history.pace import RECORD_BYTES

HOURS = 4.0
"""The mean stay of sahajBERT's volunteers."""

DAYS = 14.0

APART = 3.0
"""Hours between the first and the last start on a day, for evenings in one time zone."""

CARD = "RTX 4060"
"""A common GPU with 8 GB."""

CYCLES = 250
"""The knee: twice as many gain little, and half as many begin to cost (measured; see MEASUREMENTS.md)."""

CHEAP_BYTES = 16e9
"""What those cost a member at 125 million parameters. A smaller model gets more cycles for as much."""

VISIT_CYCLES = 16
"""A member that leaves loses half a cycle. With so many in a day's visit, that is 3 % of it."""

AT_ONCE_MAX = 64
"""Every member of a round talks to every other, and no larger round has been tried."""

ARRIVAL_BYTES = 1.7
"""For each parameter: a snapshot, and the means since it was made (measured)."""

WIRE = 1.06
PIECE_BYTES = 1300
PAIR_BYTES_PER_S = 500
"""What a relay carries from one member to another beside the weights: headers and acknowledgements; the
messages and the request for each piece; and reports and pings (measured with 8 and 12 members)."""


class Group(Struct, frozen=True):
    """The people that a run is planned for.

    `hours` are each person's in a day, and begin up to `apart` hours from each other's.
    """

    people: int
    hours: float = HOURS
    days: float = DAYS
    apart: float = APART

    @property
    def online(self) -> int:
        """The members at the busiest hour."""
        return ceil(self.people * min(1.0, self.hours / self.apart))

    @property
    def counted(self) -> Group:
        """The part of a crowd that a plan counts on."""
        return replace(self, people=min(self.people, int(AT_ONCE_MAX * max(1.0, self.apart / self.hours))))

    def steps(self, step_s: Seconds) -> float:
        """Return the steps that all take together."""
        return self.people * self.days * self.hours * 3600 / (step_s * TOGETHER_OVERHEAD)


def with_dates(manifest: Manifest, now: float, tokens_max: float) -> Manifest:
    """Have a group's run keep the dates that its plan gives, if it begins at this Unix time."""
    plan = manifest.plan
    assert plan is not None
    days = manifest.swarm_steps / Group(plan.people, plan.hours, 1).steps(plan.step_s)
    nights = max(1, ceil(round(days, 2))) - 1
    ends = now + 86_400 * nights + 3600 * plan.hours * (days - nights)
    most = int(min(max(tokens_max, manifest.tokens), 2**53))
    return replace(manifest, plan=replace(plan, dates=Dates(int(now), int(ends), manifest.tokens, most)))


def with_cycles(manifest: Manifest, cycles: int = 0) -> Manifest:
    """Give a run of `diloco` towards a goal in tokens so many cycles; with 0, the usual number."""
    plan = manifest.plan
    if plan is None or not (manifest.has_history and manifest.tokens):
        return manifest
    member_s = manifest.swarm_steps * plan.step_s / max(1, plan.people)
    longest_s = min(3600 * plan.hours / VISIT_CYCLES or CYCLE_MAX_S, 3 * CYCLE_MAX_S)
    usual = max(CYCLES, CHEAP_BYTES / rounds.cycle_bytes(max(1, plan.parameters)), member_s / longest_s)
    return replace(manifest, plan=replace(plan, cycle_steps=manifest.swarm_steps / (cycles or usual)))


def _presence(hours: float, apart: float) -> list[float]:
    """Return the chance that a member is online, for every six minutes of a day."""
    chances = []
    for moment in range(240):
        since = (moment + 0.5) / 10, (moment + 0.5) / 10 + 24  # today's first start, and yesterday's
        chances.append(sum(max(0.0, min(one, apart) - max(one - hours, 0.0)) for one in since) / apart)
    return chances


def _partners(people: int, hours: float, apart: float) -> float:
    """Return how many others are in a member's rounds on average."""
    chances = _presence(hours, apart)
    together = sum(one**2 for one in chances) / sum(chances) if any(chances) else 1.0
    return min((people - 1) * together, AT_ONCE_MAX - 1)


def _server_share(people: int, hours: float, apart: float) -> float:
    """Return the share of the members' uploads that goes to the server, if they start at random times.

    Each of n members sends n - 1 slices, and its mean to n - 1 others and the server: one part in 2n - 1.
    """
    people = min(people, 1000)  # beyond this, the binomials overflow
    shares = 0.0
    online = 0.0
    for chance in _presence(hours, apart):
        online += people * chance
        for count in range(1, people + 1):
            likely = comb(people, count) * chance**count * (1 - chance) ** (people - count)
            shares += likely * count / (2 * count - 1)
    return shares / online if online else 1.0


class GroupCosts:
    """Estimates in bytes for the whole of a run with a goal in tokens, and with a server.

    A plan without people counts as a pair that never stops.

    days: until the end; the last may be a part.
    cycles: at least one, as even the shortest run ends only once every weight has travelled.
    sent: by each member. It does not depend on who else is online.
    received: by the average member, with its data and any base. It is less for one that often trains alone.
    server_received, server_received_max: at the plan's hours, and if no two members ever meet.
    relayed: what the server also receives and sends again if no two members can reach each other directly.
    """

    def __init__(self, manifest: Manifest) -> None:
        plan = manifest.plan
        assert plan is not None
        costs = Costs(manifest)
        self.people = plan.people or 2
        self.hours = plan.hours or 24.0
        self.apart = plan.apart or APART
        member_s = (costs.steps(self.people) or 0.0) * plan.step_s * TOGETHER_OVERHEAD
        together = max(2, self.people)
        run_s = START_S + member_s + rounds.shortest_s(together) if member_s else 0.0
        self.days = run_s / 3600 / self.hours

        interval_s = costs.interval_s(together)
        self.cycles = max(1.0, member_s / interval_s) if member_s and interval_s else 0.0
        exchanged = self.cycles * costs.exchanged(together)
        # Members test their uplinks with each other. In a short run, that is most of the traffic.
        tests = rounds.FIRST_TESTS_BYTES if self.cycles and self.people > 1 else 0.0
        self.sent = exchanged + tests
        visits = self.whole_days if self.hours < 24 else 1
        arriving = visits * ARRIVAL_BYTES * plan.parameters
        data = costs.downloaded_data(self.people)
        base = 0 if manifest.task_config.get("start") else costs.base_bytes
        # Nothing comes back for what goes to the server.
        for_server = exchanged * _server_share(self.people, self.hours, self.apart)
        self.received = self.sent - for_server + arriving + data + base

        fragments = int(manifest.strategy_config.get("fragments") or rounds.FRAGMENTS)
        records = self.cycles * fragments * RECORD_BYTES * self.people
        self.server_sent = self.people * (records + min(data, costs.founders_bytes))
        # If all meet, the last to leave may be the first to return, and still has the weights.
        returning = self.people - (self.apart < self.hours or self.people == 1)
        self.server_sent += returning * arriving
        kept = costs.founders_bytes + costs.served_base_bytes
        self.server_sent += (self.people - 1) * costs.served_base_bytes
        first_weights = ARRIVAL_BYTES * plan.parameters
        self.server_received = max(self.people * for_server, first_weights) + kept
        self.server_received_max = max(self.people * exchanged, first_weights) + kept

        partners = _partners(self.people, self.hours, self.apart)
        talking = 2 * self.cycles * fragments * PIECE_BYTES + member_s * PAIR_BYTES_PER_S
        self.relayed = self.people * (WIRE * (self.sent - for_server) + partners * talking)

    @property
    def whole_days(self) -> int:
        return max(1, ceil(round(self.days, 2)))

    @property
    def sent_a_day(self) -> float:
        return self.sent / max(1.0, self.days)
