"""Whole daemons come and go for days, after their founder has lost power."""

import asyncio
import math
import time
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from unittest.mock import patch

import click

from lab.whole.computers import Computer
from lab.whole.public_swarm import DAY_S, PublicSwarm, kept_loss, offered_loss, play
from p2ptrain.daemon.peers import reachability
from p2ptrain.daemon.public.credit import CreditService
from p2ptrain.daemon.reporting.recorder import ProgressRecorder
from p2ptrain.net.admission.invite import Invite
from p2ptrain.net.admission.join import NoIssuerError
from p2ptrain.protocol.errors import P2PTrainError

FOUNDER_S, SESSION_S, AWAY_S, VISIT_S = 3600.0, 7200.0, 14_400.0, 3600.0
NAT_SHARE, POWER_CUT_SHARE = 0.5, 0.25


@dataclass
class Survival:
    """What happened after the founder left.

    uncopied: how often a member left with a new record before any other had copied it.
    missing: the checks that found no online member with the best weights that had ever been copied.
    """

    waits: list[float] = field(default_factory=list)
    refusals: Counter[str] = field(default_factory=Counter)
    checks: int = 0
    missing: int = 0
    uncopied: int = 0
    best: float = math.inf

    @property
    def share(self) -> float:
        return len(self.waits) / max(1, len(self.waits) + self.refusals.total())

    def check(self, leaving: float, staying: float) -> None:
        """Compare the best loss of a member that leaves with that of the members that stay."""
        self.checks += 1
        self.missing += staying > self.best
        self.uncopied += leaving < min(staying, self.best)
        self.best = min(self.best, max(leaving, staying))

    def figures(self) -> dict[str, float]:
        return {
            "joined": len(self.waits),
            "refused": self.refusals.total(),
            "slowest_s": max(self.waits, default=0.0),
            "departures": self.checks,
            "missing": self.missing,
            "uncopied": self.uncopied,
        }

    def __str__(self) -> str:
        slowest = f" (slowest {max(self.waits):.1f} s)" if any(self.waits) else ""
        return (
            f"{len(self.waits)} got in{slowest}, {self.share:.2%}; failed: {dict(self.refusals)}; weights "
            f"missing after {self.missing} of {self.checks} departures, {self.uncopied} records left uncopied"
        )


class Generations:
    def __init__(self, swarm: PublicSwarm, case: str, peers: int, days: float, hours: float) -> None:
        self.result = Survival()
        self._swarm, self._world, self._case, self._peers = swarm, swarm.world, case, peers
        self._day_s = 3600 * hours
        self._ends = days * self._day_s
        self._rng = Random(swarm.world.seed)
        self._link: Invite

    @property
    def _now(self) -> float:
        return self._world.loop.time() * self._world.speed

    async def _wait(self, seconds: float) -> bool:
        """Wait by the calendar, and return whether the run goes on."""
        left = self._ends - self._now
        await asyncio.sleep(min(seconds, left) / self._world.speed)
        return seconds < left

    async def run(self) -> Survival:
        swarm = self._swarm
        swarm.step_s = swarm.founder.step_s = 5.0
        self._link = await swarm.found({}, period_s=60.0)
        if self._case == "bootstrap":
            await swarm.enter(self._link, trains=False)
            await asyncio.sleep(6)
            self._link = await swarm.invite(swarm.founder)
        returns = self._case == "returning"
        seats = [self._seat(number) for number in range(3 * self._peers if returns else self._peers)]
        await asyncio.gather(self._founder(), *seats, *([self._visits()] if returns else []))
        return self.result

    async def _founder(self) -> None:
        await self._wait(FOUNDER_S - self._now)
        if self._case != "bootstrap":
            self._link = await self._swarm.invite(self._swarm.founder)
        self._swarm.founder.crash(power=True)
        while await self._wait(self._day_s):
            self._world.skipped_s += DAY_S - self._day_s
            click.echo(f"day {self._now // self._day_s:.0f}, {time.process_time():.0f} CPU s: {self.result}")

    async def _seat(self, number: int) -> None:
        """Fill one place: with ever new strangers, or with one that keeps returning."""
        rng, member = self._rng, None
        pause_s = rng.uniform(0, FOUNDER_S / 2) if number < self._peers else rng.expovariate(1 / AWAY_S)
        while await self._wait(pause_s):
            if member is not None:
                member.start()
            elif (member := await self._try()) is None:
                pause_s = rng.expovariate(1 / SESSION_S)
                continue
            if not await self._wait(max(self._world.speed, rng.expovariate(1 / SESSION_S))):
                return
            await self._leave(member)
            if self._case == "returning":
                pause_s = rng.expovariate(1 / AWAY_S)
            else:
                self._swarm.discard(member)
                member, pause_s = None, 0.0

    async def _visits(self) -> None:
        while await self._wait(VISIT_S):
            if visitor := await self._try():
                await visitor.stop()
                self._swarm.discard(visitor)

    async def _try(self) -> Computer | None:
        swarm, began = self._swarm, self._world.loop.time()
        stranger = swarm.computer(nat=self._rng.random() < NAT_SHARE)
        result = Survival() if swarm.founder.up else self.result
        try:
            await swarm.enter(self._link, stranger)
        except P2PTrainError as error:
            result.refusals["no issuer" if isinstance(error, NoIssuerError) else error.message[:24]] += 1
            if stranger.up:
                await stranger.stop()
            swarm.discard(stranger)
            return None
        result.waits.append(self._world.loop.time() - began)
        return stranger

    async def _leave(self, member: Computer) -> None:
        if self._rng.random() < POWER_CUT_SHARE:
            member.crash(power=True)
        else:
            await member.stop()
            member.on = False
        leaving, *staying = (min(kept_loss(one), offered_loss(one)) for one in (member, *self._world.up))
        self.result.check(leaving, min(staying, default=math.inf))


def run(
    case: str, peers: int, days: float, speed: float, hours: float = 24, seed: int = 1
) -> tuple[Survival, list[str]]:
    async def story(swarm: PublicSwarm) -> Survival:
        swarm.world.speed = speed
        return await Generations(swarm, case, peers, days, hours).run()

    with (
        patch.object(reachability, "SLEPT_S", math.inf),  # a fast calendar looks like waking from sleep
        patch.multiple(CreditService, start=lambda _: None, close=lambda _: asyncio.sleep(0)),
        patch.object(ProgressRecorder, "start", lambda _: None),
    ):
        return play(story, seed)
