"""Membership stays consistent and bounded under random messages, churn and delays."""

from collections.abc import Callable
from random import Random

import pytest

from p2ptrain.membership import anti_entropy, broadcast, neighbours
from p2ptrain.membership.directory import Members
from p2ptrain.membership.membership import Membership
from p2ptrain.membership.neighbours import LINKS_MAX
from p2ptrain.membership.reputation import Reputation
from p2ptrain.protocol.effects import Dial, Effect, Hangup, SetTimer, Sign
from p2ptrain.protocol.messages import Compare, Contacts, Graft, Have, Link, Message, Prune, Push, Tags, Want
from p2ptrain.protocol.types import PeerId
from tests.helpers import Author, peer

ME = 1
WAITS_S = (0.0, 0.01, 0.1, 1.0, 5.0, 30.0)
LONG_S = 700.0
"""Long enough for disconnected members to expire."""


class Storm:
    """One node, peers that send random messages, and a clock."""

    def __init__(self, seed: int, members: int) -> None:
        self.rng = Random(seed)
        self.them = Membership(peer(ME), Random(seed), Reputation(), Members([]))
        self.others = [Author(number) for number in range(ME + 1, ME + 1 + members)]
        self.now = 0.0
        self.up: dict[PeerId, None] = {}
        self.due: dict[str, float] = {}
        self._own = Author(ME)
        self._coming: list[tuple[bool, PeerId]] = []
        self._do(self.them.start([], 0.0))
        self._do(self.them.on_own_contact(self._own.contact("10.0.0.1:1"), 0.0))

    def pass_time(self) -> None:
        """Fire timers, complete dials, and sometimes accept a connection."""
        rng = self.rng
        self.now += LONG_S if rng.random() < 0.005 else rng.choice(WAITS_S)
        while self._coming and rng.random() < 0.7:
            self._turn(*self._coming.pop(0))
        for key, due in list(self.due.items()):
            if due <= self.now:
                del self.due[key]
                self._do(self.them.on_timer(key, self.now))
        if rng.random() < 0.3:
            self._turn(True, rng.choice(self.others).peer)

    def say_anything(self) -> None:
        """Deliver a random message from a connected peer."""
        author = self.rng.choice(self.others)
        if author.peer in self.up:
            self.them.on_activity(author.peer)
            message = author.sends(self.rng.choice(ANYTHING)(self)).message
            self._do(self.them.on_message(author.peer, message, self.now))

    def contacts(self) -> tuple[bytes, ...]:
        rng = self.rng
        addresses = [f"198.41.{rng.randrange(4)}.1:1" for _ in range(rng.randrange(3))]
        told = rng.sample(self.others, rng.randrange(4))
        return tuple(other.contact(*addresses, trains=rng.random() < 0.8).raw for other in told)

    def ids(self, size: int) -> bytes:
        return self.rng.randbytes(size * self.rng.randrange(40))

    def buckets(self) -> int:
        return 1 << self.rng.randrange(9)

    def _turn(self, is_up: bool, who: PeerId) -> None:
        if is_up and who not in self.up:
            self.up[who] = None
            self._do(self.them.on_up(who, self.now))
        elif not is_up:
            self.up.pop(who, None)
            self._do(self.them.on_down(who, "gone", self.now))

    def _do(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case SetTimer(key=key, after_s=after_s):
                    self.due[key] = self.now + after_s
                case Sign(statement=statement):
                    self._do(self.them.on_own_contact(self._own.says(statement), self.now))
                case Dial(peer=who):
                    self._coming.append((self.rng.random() < 0.6, who))
                case Hangup(peer=who):
                    self._coming.append((False, who))


ANYTHING: list[Callable[[Storm], Message]] = [
    lambda storm: Contacts(storm.contacts(), (storm.rng.randrange(2**40),)),
    lambda storm: Push(storm.contacts()),
    lambda storm: Link(storm.rng.random() < 0.7),
    lambda storm: Have(storm.ids(16)),
    lambda storm: Graft(storm.ids(16)),
    lambda storm: Prune(),
    lambda storm: Compare(storm.rng.randbytes(8 * storm.buckets())),
    lambda storm: Tags(storm.buckets(), b"\0", (storm.ids(8),)),
    lambda storm: Want(storm.ids(8)),
]


@pytest.mark.parametrize("members", [3, 9, 12, 40])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in (1, 2))])
def test_random_messages_do_not_break_membership(seed: int, members: int) -> None:
    storm = Storm(seed, members)
    for _ in range(1000):
        storm.pass_time()
        storm.say_anything()
        now, directory, tree = storm.them._links, storm.them._directory, storm.them._plumtree
        linked = {**now._dialled, **now._accepted}
        assert linked.keys() | now._spare.keys() <= now.connected.keys()
        assert len(directory) == len(list(directory)) == sum(directory._issuers.values())
        assert anti_entropy.TIMER in storm.due
        if tree._missing or tree._queued:
            assert broadcast.TIMER in storm.due
        if not now.is_mesh:
            assert neighbours.TIMER in storm.due
            assert len(linked) == len(now._dialled) + len(now._accepted) <= LINKS_MAX
            assert not linked.keys() & now._spare.keys()
