"""Counts the steps of all members, for a goal in tokens.

The count is a table of each member's steps whose entries only grow (a G-counter), so repeated or late news
never counts twice. Members send their tables to each other, which keeps the steps of those that have left.

Steps are claims, and there is one rule for them: on its own word, no peer counts for more than all the other
members together. It counts for more only as far as most peers' tables agree. One liar can therefore shorten
a run by at most half, unless it is the only peer that can be asked. See ENDING.md.

Nobody checks this work, so a visitor's steps also grow no faster than planned. A trusted member's table is
believed beyond that, and so are the first tables that a member hears, which hold the time before it came.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from statistics import median_low

import msgspec

from p2ptrain.membership.membership import Membership
from p2ptrain.membership.report_store import ReportStore
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.inputs import Briefed
from p2ptrain.protocol.messages import TAG_BYTES, Steps
from p2ptrain.protocol.types import PeerId, Seconds, remember

TIMER = "count"

EVERY_S: Seconds = 5.0
"""Tables are sent this often, so a run lasts about this much too long (guess)."""

SMALL_TABLE = 64
"""Longer tables are sent less often in proportion, which keeps each neighbour's traffic near 200 B/s."""

NEW_S: Seconds = 30.0
"""For this long after its first steps, a member asks only peers with more steps than itself. Otherwise two
that join together could outvote the founder about what happened before they came (guess)."""

FASTER = 1.1
UNSEEN_S: Seconds = 120.0
"""A visitor counts for so many times the planned speed, from this long before it was first heard of."""

DOUBTED = (
    "the goal is reached only on the word of one member, which claims more steps than all others together; "
    "training goes on until the loss stops improving, or you can stop it with `p2ptrain stop`"
)

MARK = b"\xc1steps"
"""Prefixes checkpoint memory that includes the table. Neither msgpack nor UTF-8 starts with 0xc1."""

Table = dict[bytes, int]
"""Steps by the first `TAG_BYTES` of a member's id."""


class StepCount:
    """One member's count. It does nothing without a goal in tokens.

    planned: the steps of all members that end the run.
    expected_surplus: the further steps that a crowd will have taken by then, if it stays.
    total: the steps that count under the rule. They set the learning rate and end the run.
    claimed: the steps if every member is believed, up to the goal. They are only displayed.
    step_s: the planned time of a step; 0 without a plan.
    """

    def __init__(
        self,
        me: PeerId,
        goal: int,
        reports: ReportStore,
        membership: Membership,
        step_s: Seconds = 0.0,
        brief: Callable[[], Briefed] = Briefed,
    ) -> None:
        self._step_s, self._brief = step_s, brief
        self._allowed: dict[bytes, tuple[Seconds, int]] = {}
        self._first_heard_at = math.inf
        self.planned, self.total, self.claimed = goal, 0, 0
        self.expected_surplus = 0
        self._me, self._reports, self._membership = me, reports, membership
        self._table: Table = {}
        self._heard: dict[PeerId, Table] = {}
        self._has_resumed = self._was_reached = False
        self._new_until: Seconds = 0.0

    @property
    def goal(self) -> int:
        """The steps that the finished model is expected to hold."""
        return self.planned + self.expected_surplus

    @property
    def is_reached(self) -> bool:
        return 0 < self.planned <= self.total

    def is_reached_by(self, peer: PeerId) -> bool:
        """Return whether a peer's own count has reached the goal."""
        return 0 < self.planned <= sum(self._heard.get(peer, {}).values())

    def on_step(self, now: Seconds, step: int) -> list[Effect]:
        """Record the position of this member."""
        if not self.planned:
            return []
        if not self._table.get(self._me[:TAG_BYTES]):
            self._new_until = now + NEW_S
        self._raise(self._as_planned(now, {self._me[:TAG_BYTES]: step}))
        return self._update(now)

    def on_steps(self, now: Seconds, sender: PeerId, message: Steps) -> list[Effect]:
        """Record a peer's table."""
        if not self.planned:
            return []
        self._first_heard_at = min(self._first_heard_at, now)
        self._heard[sender] = {member: min(steps, self.planned) for member, steps in message.table}
        return self._update(now)

    def send(self, peers: Iterable[PeerId]) -> list[Effect]:
        """Send the table."""
        message = Steps(tuple(self._table.items()))
        return [Send(peer, message) for peer in peers] if self._table else []

    def on_timer(self, now: Seconds) -> list[Effect]:
        """Send the table to all neighbours, and schedule the next time."""
        if not self.planned:
            return []
        sent = self._update(now) or self.send(self._membership.audience(now))
        return [*sent, SetTimer(TIMER, EVERY_S * max(1.0, len(self._table) / SMALL_TABLE))]

    def memory(self, other_memory: bytes) -> bytes:
        """Return the rest of a checkpoint's memory, with the table added if there is one."""
        return MARK + msgspec.msgpack.encode((self._table, other_memory)) if self._table else other_memory

    def resume(self, memory: bytes) -> bytes:
        """Restore the table from `memory`, and return the rest."""
        self._has_resumed = True
        if not memory.startswith(MARK):
            return memory
        table, rest = msgspec.msgpack.decode(memory[len(MARK) :], type=tuple[Table, bytes])
        if self.planned:
            self._raise(table)
        return rest

    def _update(self, now: Seconds) -> list[Effect]:
        """Apply the rule to the latest tables and reports. Tell the neighbours once the goal is reached."""
        peers = [peer for peer in self._membership.audience(now) if self._membership.trusts(peer, now)]
        self._heard = {peer: self._heard[peer] for peer in peers if peer in self._heard}
        claims = self._claims()
        agreed = _agreed([self._heard.get(peer, {}) for peer in self._asked(now, peers, claims)])
        self._raise(agreed if now < self._first_heard_at + NEW_S else self._as_planned(now, agreed))
        claims = _merged(self._as_planned(now, claims), self._table)
        everything = sum(claims.values())
        self._raise({member: min(steps, everything - steps) for member, steps in claims.items()})
        self.claimed = min(self.planned, everything)
        is_news, self._was_reached = self.is_reached and not self._was_reached, self.is_reached
        return self.send(peers) if is_news else []

    def _asked(self, now: Seconds, peers: list[PeerId], claims: Table) -> list[PeerId]:
        """Return the peers whose tables decide: those that have trained, or else the servers."""
        trains = self._membership.trains
        if trains(self._me) and not self._has_resumed:
            return []  # without the saved table, the first peer to connect would seem to be the only one
        least = self._table.get(self._me[:TAG_BYTES], 0) if now < self._new_until else 0
        trained = [peer for peer in peers if claims.get(peer[:TAG_BYTES], 0) > least]
        return trained or [peer for peer in self._heard if not trains(peer)]

    def _as_planned(self, now: Seconds, steps: Table) -> Table:
        """Return these steps, with each visitor's cut to what it had time for."""
        brief = self._brief()
        if not (self._step_s and brief.trusted) or brief.is_private:
            return steps
        known = dict.fromkeys(peer[:TAG_BYTES] for peer in (*brief.trusted, *brief.invited))
        vouched = [self._heard[peer] for peer in brief.trusted if peer in self._heard]
        capped = dict(steps)
        for member in (one for one in steps if one not in known):
            counted = max([self._table.get(member, 0), *(table.get(member, 0) for table in vouched)])
            since, before = self._allowed.get(member, (now - UNSEEN_S, counted))
            most = before + int(FASTER * (now - since) / self._step_s)
            if member not in self._allowed or counted > most:
                remember(self._allowed, member, (since, before + max(0, counted - most)), limits.COUNTED_MAX)
            capped[member] = min(steps[member], max(most, counted))
        return capped

    def _claims(self) -> Table:
        """Return what each member says of itself, in its report or its table."""
        reports = (entry.report for entry in self._reports.entries())
        reported = {one.sender[:TAG_BYTES]: min(one.message.step, self.planned) for one in reports}
        stated = {peer[:TAG_BYTES]: table.get(peer[:TAG_BYTES], 0) for peer, table in self._heard.items()}
        return _merged(_merged(reported, stated), self._table)

    def _raise(self, steps: Mapping[bytes, int]) -> None:
        table = _merged(self._table, steps)
        if len(table) > limits.COUNTED_MAX:
            table = dict(sorted(table.items(), key=lambda entry: -entry[1])[: limits.COUNTED_MAX])
        self._table, self.total = table, sum(table.values())


def _merged(table: Table, other: Mapping[bytes, int]) -> Table:
    return table | {member: steps for member, steps in other.items() if steps > table.get(member, 0)}


def _agreed(tables: list[Table]) -> Table:
    """Return the steps that more than half of the tables give each member."""
    members = dict.fromkeys(member for table in tables for member in table)
    return {member: median_low([table.get(member, 0) for table in tables]) for member in members}
