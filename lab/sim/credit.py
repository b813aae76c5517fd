"""Trains a swarm once, and replays that to the product's credit, with and without cheats."""

import math
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from p2ptrain.membership.credit.collector import CreditCollector, ReceiptBook, SavedCredit
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    FIRST_MONDAY_S,
    NOTHING,
    RECEIPTS_MAX,
    TOTAL,
    WEEK_S,
    CreditCodec,
    CreditRecord,
    CreditStore,
    Receipt,
    Tally,
    week_of,
)
from p2ptrain.membership.credit.table import CreditRow, CreditTotals
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Effect, Fetch
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import PeerId, peer_text
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import CERTIFICATE, SWARM, SimSigner, SimVerifier, peer_number
from p2ptrain.sim.scenario import Scenario, build
from p2ptrain.sim.world import World

STRATEGIES = (
    "gossip",
    "restart",
    "polytope",
    "federated",
    "allreduce",
    "parameter_server",
    "layerwise",
    "pipeline",
)
MONDAY = 2950 * WEEK_S + FIRST_MONDAY_S
CHEATER, *FRIENDS = map(peer_number, range(3))
STRANGERS = [peer_number(100_000 + number) for number in range(3)]
HUGE = Tally(*[10**15] * 4)
STEP_S, TICK_S = 0.5, 2


def codec_of(peer: PeerId) -> CreditCodec:
    return CreditCodec(SWARM, SimSigner(peer), SimVerifier().verify, lambda one, *_: one not in STRANGERS)


class Training(NamedTuple):
    """A recorded run. `ticks` holds the hosts that are up, and the inputs since the last tick."""

    world: World
    ticks: list[tuple[list[PeerId], list[tuple[PeerId, float, inputs.Input, list[Effect]]]]]


def train(
    strategy: str,
    peers: int,
    seed: int,
    minutes: float,
    *changes: Callable[[World], None],
    churn: float = 0.0,
) -> Training:
    manifest = Manifest(
        name="credit", task="toy", strategy=strategy, seed=seed, steps=10**7, spread_config={"period_s": 10.0}
    )
    faults = Faults(churn=churn, session_s=7200.0)
    world = build(Scenario(manifest=manifest, peers=peers, seed=seed, step_s=STEP_S, faults=faults))
    for change in changes:
        change(world)
    run, seen = Training(world, []), []
    world.observers.append(lambda host, now: seen.append((host.peer, now, host.event, host.effects)))
    while world.now < 60 * minutes:
        world.run(world.now + TICK_S)
        run.ticks.append(([host.peer for host in world.honest], seen.copy()))
        seen.clear()
    return run


class Replay:
    """Carries credit as the daemon does. Above 9 members, each keeps 4 links and replaces one in 10 min."""

    def __init__(self, run: Training, *cheats: str) -> None:
        self.now, self.cheats, self._run = 0.0, cheats, run
        self._start, self._rng = MONDAY - run.world.now / 2, Random(0)
        self.bootstrap = CreditStore(BOOTSTRAP_BYTES_MAX)
        self.members = {peer: self._boot(peer, SavedCredit()) for peer in run.world.hosts}
        self._links: dict[PeerId, list[PeerId]] = {peer: [] for peer in self.members}
        self._signed: dict[PeerId, list[bytes]] = {}
        self._up: list[PeerId] = []
        for member in self.members.values():  # uploads are not simulated, and so limit nothing
            for unix_s in (MONDAY - 1, MONDAY):
                member.book.count(unix_s, sent_bytes=HUGE.served_bytes)
        for up, seen in run.ticks:
            self.now += TICK_S
            self._rewire(up)
            for peer, at, event, effects in seen:
                self.members[peer].observe(at, event, effects)
            self._tick()
        self._tick(is_last=True)

    def row(self, peer: PeerId = CHEATER) -> CreditRow:
        rows = self.bootstrap.table(self._unix_s()).rows
        return next((row for row in rows if row.peer == peer_text(peer)), CreditRow("", "", "", ""))

    def _unix_s(self) -> float:
        return self._start + self.now

    def _boot(self, peer: PeerId, saved: SavedCredit) -> CreditCollector:
        setup, book = self._run.world.hosts[peer].setup, ReceiptBook(codec_of(peer), saved)
        return CreditCollector(book, CreditStore(2**20), setup.settings, self._unix_s)

    def _rewire(self, up: list[PeerId]) -> None:
        links, rng = self._links, self._rng
        gone = [peer for peer in self._up if peer not in up]
        for peer in self._up:
            rotates = len(links) > 9 and rng.random() < TICK_S / 600
            for other in links[peer][: None if peer in gone else int(rotates)]:
                for one, two in ((peer, other), (other, peer)):
                    links[one].remove(two)
                    self.members[one].observe(self.now, inputs.PeerDown(two, "closed"), [])
        for member in self.members.values() if CHEATER in gone else ():
            member.observe(self.now, inputs.PeerDown(CHEATER, "closed"), [])
        self.members |= {peer: self._boot(peer, self.members[peer].book.saved) for peer in gone}
        self._up = up
        for peer in up:
            while len(links[peer]) < min(len(up) - 1, 4 if len(links) > 9 else 8):
                other = rng.choice([one for one in up if one != peer and one not in links[peer]])
                links[peer].append(other)
                links[other].append(peer)

    def _tick(self, *, is_last: bool = False) -> None:
        for peer in self._up:
            while self.members[peer].notices:
                other, is_taken_in = self.members[peer].notices.popitem()
                self.members[other].on_notice(self.now, peer, is_taken_in)
        if "linking friends" in self.cheats and self._unix_s() == MONDAY:
            self._link()
        for peer in self._up:
            member, links = self.members[peer], self._links[peer]
            is_eager = peer == CHEATER and "asking often" in self.cheats and self.now % 10 == 0
            if is_last or is_eager or member.is_due(self.now, links):
                asked = member.round(self.now, links, is_full=is_last or is_eager)
                if peer == CHEATER and "asking everyone" in self.cheats:
                    asked = [one for one in self._up if one != peer]
                for witness in asked:
                    self._ask(peer, witness)
                self.bootstrap.learn(member.book.codec.open_record(self._record(peer)))

    def _ask(self, peer: PeerId, witness: PeerId) -> None:
        if witness not in self._up:
            return
        is_connected = witness in self._links[peer] or (peer == CHEATER and "asking everyone" in self.cheats)
        reply = self.members[witness].reply(self.now, peer, self._record(peer), is_connected=is_connected)
        with suppress(RemoteProtocolError) if self.cheats else nullcontext():
            self.members[peer].on_reply(witness, reply)
        if peer == CHEATER and reply.receipt and witness not in FRIENDS:
            self._signed[witness] = [*self._signed.pop(witness, []), reply.receipt]

    def _link(self) -> None:
        """Take over each friend's credit in turn, and try to keep all receipts."""
        cheater = self.members[CHEATER]
        for friend in FRIENDS:
            saved, given = (
                cheater.book.saved,
                self.members[friend].book.transfer(CHEATER, CERTIFICATE, MONDAY),
            )
            saved.transfers, saved.held = given.transfers, given.held + saved.held
            cheater.book = ReceiptBook(cheater.book.codec, saved)

    def _record(self, peer: PeerId) -> bytes:
        """Return a member's record. The cheater drops any forgery that peers would refuse."""
        raw, codec = self.members[peer].sign().raw, self.members[peer].book.codec
        for cheat in self.cheats if peer == CHEATER else ():
            with suppress(RemoteProtocolError):
                raw = codec.open_record(codec.sign(self._forge(cheat, codec.open_record(raw).record))).raw
        return raw

    def _forge(self, cheat: str, record: CreditRecord) -> CreditRecord:
        week, codec = week_of(record.at), self.members[CHEATER].book.codec

        def signed(authors: Iterable[PeerId], tally: Tally = HUGE, ago: int = 0) -> CreditRecord:
            periods = dict.fromkeys((TOTAL, week - ago, week - ago - 1), tally)
            at = record.at - ago * WEEK_S
            forged = [codec_of(one).sign(Receipt(one, CERTIFICATE, at, CHEATER, periods)) for one in authors]
            honest = {raws[-1]: codec.open_receipt(raws[-1]).tallies for raws in self._signed.values()}
            best = [
                max(honest, key=lambda raw: honest[raw].get(period, NOTHING)[column])
                for period, column in ((TOTAL, 0), (TOTAL, 1), (TOTAL, 2), (week, 0), (week - 1, 0))
                if honest
            ]
            return replace(record, receipts=tuple(dict.fromkeys([*forged, *best, *honest]))[:RECEIPTS_MAX])

        def altered(raw: bytes) -> bytes:
            receipt = replace(codec.open_receipt(raw), tallies={TOTAL: HUGE})
            return raw[:64] + codec.sign(receipt)[64:]

        oldest = tuple(raws[0] for raws in self._signed.values())[:RECEIPTS_MAX]
        forgeries: dict[str, Callable[[], CreditRecord]] = {
            "self-signed": lambda: signed([CHEATER, *FRIENDS]),
            "invented witnesses": lambda: signed(STRANGERS),
            "altered receipts": lambda: replace(record, receipts=tuple(map(altered, record.receipts))),
            "replayed receipts": lambda: replace(record, receipts=(record.receipts * 2)[:RECEIPTS_MAX]),
            "false card": lambda: replace(record, card="gpu-large"),
            "inflated count": lambda: replace(record, trained=dict.fromkeys((TOTAL, week), 10**15)),
            "friends sign anything": lambda: signed(FRIENDS),
            "friends back-date": lambda: signed(FRIENDS, ago=1),
            "old receipts": lambda: replace(record, receipts=oldest) if record.serial % 7 == 0 else record,
            "three friends": lambda: signed([*FRIENDS, peer_number(3)]),
        }
        return forgeries.get(cheat, lambda: record)()


# -- cheats that change the training -----------------------------------------------------------------


def speed(factor: float) -> Callable[[World], None]:
    return lambda world: setattr(world.hosts[CHEATER], "step_s", STEP_S / factor)


def mixed_speeds(world: World) -> None:
    """Spread speeds evenly from half to twice the cheater's."""
    others = list(world.hosts.values())[1:]
    for at, host in enumerate(others):
        host.step_s = STEP_S * 2 / 4 ** (at / (len(others) - 1))


ALONE = (
    "invented witnesses",
    "altered receipts",
    "replayed receipts",
    "false card",
    "asking often",
    "asking everyone",
    "inflated count",
)
TOGETHER = (*ALONE, "friends sign anything")


# -- measuring ---------------------------------------------------------------------------------------


def _above(values: Iterable[float], bases: Iterable[float]) -> list[float]:
    return [
        new / old - 1 if old else math.inf if new else 0.0 for new, old in zip(values, bases, strict=True)
    ]


def gains(honest: CreditRow, cheated: CreditRow) -> list[float]:
    """Return the gain in training time, time online, the best week's training, and bytes served."""
    weeks = [
        [row.weeks.get(week, CreditTotals()).training_s for week in cheated.weeks]
        for row in (cheated, honest)
    ]
    training, online, served = _above(_signed(cheated), _signed(honest))
    return [training, online, max(_above(*weeks), default=0.0), served]


def errors(run: Training, replay: Replay) -> dict[PeerId, list[float]]:
    """Compare each member's times with the time up, and its bytes with those that peers fetched, if any."""
    sizes, served, up_s = {}, Counter[PeerId](), Counter[PeerId]()
    for up, seen in run.ticks:
        up_s.update(dict.fromkeys(up, TICK_S))
        for _, _, event, effects in seen:
            sizes.update((one.blob, one.size_bytes) for one in effects if isinstance(one, Fetch))
            if isinstance(event, inputs.Fetched):
                served[event.source] += sizes[event.blob]
    signed = {peer: _signed(replay.row(peer)) for peer in up_s}
    return {
        peer: _above(one, (up_s[peer], up_s[peer], served[peer] or one[2])) for peer, one in signed.items()
    }


def _signed(row: CreditRow) -> tuple[int, int, int]:
    return row.total.training_s, row.total.online_s, row.total.served_bytes
