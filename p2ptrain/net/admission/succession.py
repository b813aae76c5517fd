"""Decisions in the founder's absence: stewards, kept weights and owners' votes. This module does no I/O.

Members merge their sets of signed votes and replay them in order of time, so all reach the same outcome. The
founder's heartbeat is a vote too. It voids the votes cast before it, and those within the stated absence.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.net.admission.revocations import Retired, Revocations
from p2ptrain.net.admission.swarm_state import OWNER_INVITES_MAX, OWNERS_MAX, SuccessionRules, SwarmState
from p2ptrain.net.trust.authority import LEAF_LIFE
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol.errors import Offence, RemoteProtocolError
from p2ptrain.protocol.messages import Key, Natural, Offer, Signature, decode
from p2ptrain.protocol.types import PeerId, Seconds, SwarmId, short

BOOTSTRAP_STEWARDS = 2
"""Servers that get the key besides the other stewards: they stay when all trainers leave."""

COPIES_MAX, COPIES_PER_NETWORK = 5, 2
"""It takes liars in three networks to displace every honest copy."""

VOTE_DOMAIN = b"p2ptrain-vote-v1\0"

VOTES_MAX, VOTES_PER_OWNER_MAX = 4096, 512
"""During one absence of the founder. One owner cannot use up the room of the others (guess)."""

VOTES_BYTES_MAX = 160 * (VOTES_MAX + 1)
"""A vote takes 141 bytes."""

MOTION_S = 30 * 86_400
"""The votes for one motion must be cast within this time (guess)."""

SKEW_SHARE = 1 / 3
"""A vote may be dated ahead by this share of the stated absence, which cannot outrun the next heartbeat."""


class OnlineMember(Struct, frozen=True):
    """A member that seems to be online. `expires` is the Unix time at which its certificate ends."""

    peer: PeerId
    expires: float
    trains: bool = True


class Seniority:
    """Ranks members by how long this node has seen them online, which no peer can forge.

    The older certificate breaks ties, so that a newcomer arrives at nearly the same order as the others.
    """

    def __init__(self) -> None:
        self._since: dict[PeerId, Seconds] = {}

    def rank(self, online: Collection[OnlineMember], now: Seconds) -> list[OnlineMember]:
        """Record who is online, and return them, the longest-serving first."""
        self._since = since = {one.peer: self._since.get(one.peer, now) for one in online}
        return sorted(online, key=lambda one: (since[one.peer], one.expires, one.peer))


def choose_stewards(ranked: Sequence[OnlineMember], owners: Collection[PeerId], count: int) -> list[PeerId]:
    """Return the members that should hold the standby key. With a `count` of 0, only owners do."""
    chosen = [one for one in ranked if one.peer in owners]
    chosen += [one for one in ranked if not one.trains][: min(count, BOOTSTRAP_STEWARDS)]
    chosen += [one for one in ranked if one.trains][:count]
    return list(dict.fromkeys(one.peer for one in chosen))


class KeptCopy(Struct, frozen=True):
    """Weights that `sponsor`, a member in `network`, called the best. Local weights have no sponsor."""

    offer: Offer
    sponsor: bytes = b""
    network: str = ""
    is_evaluated: bool = False


def with_copy(copies: Iterable[KeptCopy], new: KeptCopy) -> list[KeptCopy]:
    """Return the copies for a server to keep, oldest first.

    A server cannot evaluate weights, so a claimed loss never displaces anything. A member replaces only
    its own copy. When room runs out, a network that has more than its share gives way, or else the oldest.
    """
    kept = [one for one in copies if one.sponsor != new.sponsor]
    if len(kept) >= COPIES_MAX:
        shares = Counter(one.network for one in (*kept, new))
        spare = [one for one in kept if shares[one.network] > COPIES_PER_NETWORK] or kept
        best = min(reversed(kept), key=lambda one: one.offer.loss)
        kept.remove(next(one for one in spare if one is not best))
    return [*kept, new]


class VoteAction(IntEnum):
    """What a vote is for. The values are part of the wire format: append only."""

    HEARTBEAT = 0
    REVOKE = 1
    READMIT = 2
    WITHDRAW_INVITE = 3
    INVITE = 4
    ADD_OWNER = 5
    REMOVE_OWNER = 6
    REVOKE_COMPROMISED = 7


_REMOVALS = VoteAction.REVOKE, VoteAction.REVOKE_COMPROMISED, VoteAction.REMOVE_OWNER


class Motion(Struct, frozen=True, array_like=True, order=True):
    """A `VoteAction` and its subject: a peer id, the key of an invite, or the digest of a new invite."""

    action: Annotated[int, Meta(ge=0, le=127)]
    subject: Key

    @property
    def id(self) -> str:
        """The name by which owners refer to it."""
        return short(PeerId(hashlib.sha256(bytes([self.action]) + self.subject).digest()))


class OwnerVote(Struct, frozen=True, array_like=True, order=True):
    """A signed vote, cast `at` this Unix time."""

    at: Natural
    voter: Key
    motion: Motion
    signature: Signature


_Votes = Annotated[list[OwnerVote], Meta(max_length=VOTES_MAX + 1)]


def sign_vote(identity: Identity, swarm: SwarmId, motion: Motion, at: int) -> OwnerVote:
    return OwnerVote(at, identity.peer, motion, identity.sign(_signed_bytes(swarm, motion, at)))


def decode_votes(data: bytes) -> list[OwnerVote]:
    """Decode votes without verifying them. Raises RemoteProtocolError if they are malformed."""
    return decode(data, _Votes, "its votes")


def _signed_bytes(swarm: SwarmId, motion: Motion, at: int) -> bytes:
    return VOTE_DOMAIN + swarm + at.to_bytes(8, "big") + bytes([motion.action]) + motion.subject


@lru_cache(maxsize=2 * VOTES_MAX)
def _check_signature(swarm: SwarmId, vote: OwnerVote) -> None:
    if not verify(vote.voter, vote.signature, _signed_bytes(swarm, vote.motion, vote.at)):
        raise RemoteProtocolError(Offence.FORGED, "a vote that its voter did not sign")


class VoteTally:
    """The outcome of a set of votes, at the Unix time `now`. Raises RemoteProtocolError if one is forged.

    Attributes:
        votes: those that count, and are passed on.
        founder_seen: the Unix time of the founder's last sign of life.
        revoked, withdrawn: the members and the keys of invites that the owners revoked.
        retired: the revoked members whose own members stay, with the `until` of `Retired`.
        invites: the digests of the invites that the owners made.
        pending: the motions that lack votes, with each voter's time.
    """

    def __init__(self, swarm: SwarmId, state: SwarmState, votes: Iterable[OwnerVote], now: float) -> None:
        self.rules = rules = state.succession
        self.votes: list[OwnerVote] = []
        self.founder_seen = rules.since if rules else 0
        self.owners = [PeerId(one) for one in rules.owners if one not in state.peers] if rules else []
        self.revoked: set[PeerId] = set()
        self.retired: dict[PeerId, int] = {}
        self.withdrawn: set[bytes] = set()
        self.invites = list(rules.invites) if rules else []
        self.pending: dict[Motion, dict[bytes, int]] = {}
        self._state = state
        self._decided_by: dict[bytes, PeerId] = {}
        self._cast: Counter[bytes] = Counter()
        if rules is not None:
            latest = now + SKEW_SHARE * rules.absence_s
            self._replay(swarm, rules, sorted({one for one in votes if rules.since < one.at <= latest}))

    def is_founder_away(self, now: float) -> bool:
        return self.rules is not None and now >= self.founder_seen + self.rules.absence_s

    @property
    def needed(self) -> int:
        """The number of votes that pass a motion."""
        return self.rules.threshold if self.rules else 1

    def objection(self, voter: PeerId, motion: Motion, at: float) -> str:
        """Return why this vote would not count, or an empty string."""
        rules, subject = self.rules, motion.subject
        if rules is None or voter not in self.owners:
            return "this computer is not an owner"
        before = self.owners[: self.owners.index(voter)] if rules.in_order else []
        removes = motion.action in _REMOVALS
        adds = motion.action == VoteAction.ADD_OWNER
        turn = self.founder_seen + (1 + len(before)) * rules.absence_s
        is_full = len(self.votes) >= VOTES_MAX or self._cast[voter] >= VOTES_PER_OWNER_MAX
        is_last = subject in self.owners and len(self.owners) <= self.needed
        objections = {
            "the founder has not been away for long enough": at < turn,
            "this version does not know the motion": not 0 < motion.action < len(VoteAction),
            "only the founder can decide that": subject in (rules.founder, rules.standby, *self._state.peers),
            "an earlier owner takes precedence": subject in before or self._decided_by.get(subject) in before,
            "too few owners would be left": removes and is_last,
            "that member was revoked": adds and subject in self.revoked,
            f"a swarm has at most {OWNERS_MAX} owners": adds and len(self.owners) >= OWNERS_MAX,
            "no more votes fit until the founder returns": is_full,
        }
        return next((text for text, applies in objections.items() if applies), "")

    def revocations(self, told: Revocations) -> Revocations:
        """Return the founder's and the owners' together. `told` replaces the state's, if it is newer."""
        signed = max(self._state.revocations, told, key=lambda one: one.version)
        voted = sorted(self.revoked - signed.revoked)
        retired = [one for one in signed.retired if one.peer not in voted]
        retired += [Retired(peer, self.retired[peer]) for peer in voted if peer in self.retired]
        return Revocations(signed.version, (*signed.peers, *voted), tuple(retired))

    def confirmed_rules(self, now: int) -> SuccessionRules:
        """Return the rules with the owners' changes, for the returning founder to sign."""
        assert self.rules is not None
        invites = tuple(self.invites[-OWNER_INVITES_MAX:])
        return replace(self.rules, since=now, owners=tuple(self.owners), invites=invites)

    def _replay(self, swarm: SwarmId, rules: SuccessionRules, votes: list[OwnerVote]) -> None:
        for beat in [one for one in votes if one.voter == rules.founder][-1:]:
            _check_signature(swarm, beat)
            self.votes.append(beat)
            self.founder_seen = beat.at
        for vote in votes:
            voter = PeerId(vote.voter)
            if self.objection(voter, vote.motion, vote.at):
                continue
            _check_signature(swarm, vote)
            self.votes.append(vote)
            self._cast[voter] += 1
            earlier = self.pending.pop(vote.motion, {}).items()
            voters = {one: at for one, at in earlier if one in self.owners and vote.at - at <= MOTION_S}
            voters[voter] = vote.at
            if len(voters) < self.needed:
                self.pending[vote.motion] = voters
            else:
                self._apply(vote.motion.action, PeerId(vote.motion.subject), vote.at)
                self._decided_by[vote.motion.subject] = voter

    def _apply(self, action: int, subject: PeerId, at: int) -> None:
        if action in _REMOVALS and subject in self.owners:
            self.owners.remove(subject)
        match action:
            case VoteAction.REVOKE if subject not in self.revoked:
                self.revoked.add(subject)
                self.retired[subject] = at + int(LEAF_LIFE.total_seconds())
            case VoteAction.REVOKE_COMPROMISED:
                self.revoked.add(subject)
                self.retired.pop(subject, None)
            case VoteAction.READMIT:
                self.revoked.discard(subject)
            case VoteAction.WITHDRAW_INVITE:
                self.withdrawn.add(subject)
            case VoteAction.INVITE:
                self.invites.append(subject)
            case VoteAction.ADD_OWNER if subject not in self.owners:
                self.owners.append(subject)
