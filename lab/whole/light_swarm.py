"""The days of `generations.py` with light peers: only their admission is the product's code."""

import math
from datetime import datetime, timedelta
from random import Random

from lab.whole import generations as cases
from lab.whole.computers import START_DATE, _key
from lab.whole.public_swarm import DAY_S
from p2ptrain.daemon.peers.invites import choose_entry_points
from p2ptrain.net.admission.admitting import Admission, AdmissionRegistry, JoinRefusedError
from p2ptrain.net.admission.invite import NO_COUNT, create_invite
from p2ptrain.net.admission.join import ISSUERS_MAX
from p2ptrain.net.admission.succession import (
    KeptCopy,
    OnlineMember,
    Seniority,
    VoteTally,
    choose_stewards,
    with_copy,
)
from p2ptrain.net.admission.swarm_state import SuccessionRules, SwarmState
from p2ptrain.net.trust.authority import Issuer, Root, renewal_due
from p2ptrain.net.trust.certificates import Membership, check_member, public_key_of
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact, Offer

MINUTE_S, UNNOTICED_S, LIAR_SHARE = 60, 600, 0.1


class LightPeer:
    def __init__(self, rng: Random, *, trains: bool = True) -> None:
        self.identity = Identity(_key(rng))
        self.peer, self.trains = self.identity.peer, trains
        self.behind_nat = trains and rng.random() < cases.NAT_SHARE
        self.lies = rng.random() < LIAR_SHARE
        self.admission: Admission | None = None
        self.seniority = Seniority()
        self.loss = self.leaves_at = math.inf

    @property
    def contact(self) -> tuple[bytes, Contact]:
        return self.peer, Contact(b"", ("via:" if self.behind_nat else "20.0.0.2:7070",), trains=self.trains)


class LightSwarm:
    def __init__(self, case: str, peers: int, seed: int) -> None:
        self.result, self.now, self.slot_max = cases.Survival(), 0, 0
        self._case, self._peers, self._rng = case, peers, Random(seed)
        self._root = root = Root.create(START_DATE)
        self._standby, self._founder = root.appoint_standby(START_DATE), LightPeer(self._rng)
        last_seen = int(START_DATE.timestamp() + cases.FOUNDER_S)
        rules = SuccessionRules(self._founder.peer, public_key_of(self._standby.certificate), last_seen)
        self._state = SwarmState(succession=rules)
        self._tally = VoteTally(root.swarm, self._state, (), last_seen)
        self._invite = create_invite(root, bytes(16), START_DATE + timedelta(3650), NO_COUNT, public=True)
        self._online: dict[bytes, LightPeer] = {}
        self._unnoticed: dict[LightPeer, float] = {}
        self._copies: list[KeptCopy] = []
        self._link = [self._founder.peer]
        self._founder.behind_nat, self._founder.admission = False, self._admission(root.appoint(START_DATE))
        self._certify(self._founder, self._founder.admission.enroll(self._founder.peer, self._invite.role))
        self._start(self._founder, cases.FOUNDER_S)
        self._bootstrap = LightPeer(self._rng, trains=False)
        if case == "bootstrap":
            self._join(self._bootstrap)
            self._start(self._bootstrap, math.inf)
            self._make_link()

    def run(self, days: float) -> cases.Survival:
        rng, returns = self._rng, self._case == "returning"
        first = [rng.uniform(0, cases.FOUNDER_S / 2) for _ in range(self._peers)]
        first += [rng.expovariate(1 / cases.AWAY_S) for _ in range(2 * self._peers * returns)]
        arriving = {LightPeer(rng): at for at in first}
        for self.now in range(0, int(days * DAY_S), MINUTE_S):
            if self.now == cases.FOUNDER_S and self._case != "bootstrap":
                self._make_link()
            for one in [one for one in self._online.values() if one.leaves_at <= self.now]:
                self._leave(one)
                if one is not self._founder:
                    arriving[one if returns else LightPeer(rng)] = self.now + returns * rng.expovariate(
                        1 / cases.AWAY_S
                    )
            for one in [one for one, at in arriving.items() if at <= self.now]:
                arriving[one] = self.now + rng.expovariate(1 / cases.SESSION_S)
                if (hasattr(one, "member") and one.member.expires > self._clock()) or self._join(one):
                    self._start(one, arriving.pop(one))
            if returns and self.now % cases.VISIT_S == 0:
                self._join(LightPeer(rng))
            self._maintain()
            self._train()
        return self.result

    def _clock(self) -> datetime:
        return START_DATE + timedelta(seconds=self.now)

    def _admission(self, issuer: Issuer) -> Admission:
        def slots() -> list[int]:
            return [one.member.slot for one in self._online.values()]

        return Admission(
            issuer, AdmissionRegistry(), lambda _: None, lambda _: False, self._clock, taken=slots
        )

    def _make_link(self) -> None:
        others = [one.contact for one in self._online.values()]
        self._link = [one.peer for one in choose_entry_points(self._state, self._founder.contact, others)]

    def _certify(self, one: LightPeer, membership: Membership) -> None:
        one.member = check_member(self._root.certificate, membership.chain, self._clock())
        one.seen = OnlineMember(one.peer, one.member.expires.timestamp(), one.trains)
        one.due, self.slot_max = renewal_due(membership.leaf), max(self.slot_max, one.member.slot)

    def _start(self, one: LightPeer, until: float) -> None:
        self._unnoticed.pop(one, None)
        self._online[one.peer], one.leaves_at, one.seniority = one, until, Seniority()

    def _leave(self, one: LightPeer) -> None:
        del self._online[one.peer]
        if self._rng.random() < cases.POWER_CUT_SHARE:
            self._unnoticed[one] = self.now + UNNOTICED_S
        self.result.check(one.loss, min((other.loss for other in self._online.values()), default=math.inf))

    def _ranked(self, one: LightPeer) -> list[OnlineMember]:
        return one.seniority.rank(
            [other.seen for other in (*self._online.values(), *self._unnoticed)], self.now
        )

    def _issuer_for(self, one: LightPeer, *, renewal: bool = False) -> Admission | None:
        if self._founder.peer in self._online:
            return self._founder.admission
        if renewal and not self._tally.is_founder_away(self._clock().timestamp()):
            return None
        asked = (
            [one] if one.admission else [self._online.get(it.peer) for it in self._ranked(one)[:ISSUERS_MAX]]
        )
        return next((other.admission for other in asked if other and other.admission), None)

    def _join(self, stranger: LightPeer) -> bool:
        result, reason = self.result if self.now >= cases.FOUNDER_S else cases.Survival(), "dead link"
        for entry in filter(None, map(self._online.get, self._link)):
            reason = "no issuer"
            if admission := self._issuer_for(entry):
                try:
                    self._certify(
                        stranger,
                        admission.admit(self._invite.request(stranger.identity, entry.peer), entry.peer),
                    )
                except JoinRefusedError as error:
                    reason = error.refusal.value
                    continue
                result.waits.append(0.0)
                return True
        result.refusals[reason] += 1
        return False

    def _maintain(self) -> None:
        """Renew certificates, and let the three holders that have been online longest hand on the key."""
        self._unnoticed = {one: until for one, until in self._unnoticed.items() if until > self.now}
        for holder in [one for one in self._online.values() if one.admission][:3]:
            chosen = choose_stewards(self._ranked(holder), (), self._state.succession.stewards)
            for steward in filter(None, map(self._online.get, chosen)):
                steward.admission = steward.admission or self._admission(self._standby)
        today = self._clock()
        for one in self._online.values():
            if one.due <= today and (admission := self._issuer_for(one, renewal=True)):
                self._certify(one, admission.renew(one.member))

    def _train(self) -> None:
        members = list(self._online.values())
        trainers = [one for one in members if one.trains]
        if not trainers:
            return
        for one, source in zip(trainers, self._rng.choices(members, k=len(trainers)), strict=True):
            one.loss = min(one.loss, source.loss, 1.0)
        lucky, asked = self._rng.choices(trainers, k=2)
        lucky.loss *= 1 - 1e-4 * self._rng.random()
        offer = Offer("9.0", 1, 0.0) if asked.lies else Offer(repr(asked.loss), 1, asked.loss)
        self._copies = with_copy(self._copies, KeptCopy(offer, asked.peer, asked.peer.hex()))
        self._bootstrap.loss = min(float(one.offer.blob) for one in self._copies)  # a name is the true loss
