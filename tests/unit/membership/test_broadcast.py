"""Plumtree: contacts are pushed along a tree, announced elsewhere, and requested if missing."""

from random import Random

import pytest

from p2ptrain.membership import broadcast
from p2ptrain.membership.broadcast import (
    ANNOUNCERS_MAX,
    FLOOD_PEERS_MAX,
    FLOOD_WITHIN_S,
    GRAFT_AFTER_S,
    GRAFT_AGAIN_S,
    HAVE_AFTER_S,
    SEEN_S,
    TIMER,
    Plumtree,
)
from p2ptrain.membership.directory import Directory
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Effect, Send, SetTimer
from p2ptrain.protocol.messages import Graft, Have, Prune, Push
from tests.helpers import Author, only, peer

LINKS = [peer(number) for number in range(1, 5)]
NEW, OTHER = (Directory().learn(Author(9).contact(address), 0.0) for address in ("10.0.0.1:1", "10.0.0.2:1"))


def tree(members: int = FLOOD_PEERS_MAX + 1, eager: int = 4) -> Plumtree:
    """Return a node with four links, of which `eager` are eager."""
    plumtree = Plumtree(Random(1))
    plumtree.set_links(LINKS, members)
    for link in LINKS[:eager]:
        plumtree.on_graft(link, [])
    return plumtree


def recipients(effects: list[Effect], kind: type) -> list[bytes]:
    return sorted(send.to for send in only(Send, effects) if isinstance(send.message, kind))


def timer(effects: list[Effect]) -> list[float]:
    return [round(each.after_s, 6) for each in only(SetTimer, effects) if each.key == TIMER]


def test_links_start_lazy_and_contacts_are_not_echoed() -> None:
    plumtree = tree(eager=0)
    assert recipients(plumtree.broadcast([NEW], None, 0.0), Push) == []
    assert recipients(plumtree.on_timer(HAVE_AFTER_S), Have) == LINKS
    assert recipients(tree().broadcast([NEW], LINKS[0], 0.0), Push) == LINKS[1:]


def test_a_node_outside_the_tree_grafts_immediately() -> None:
    plumtree = tree(eager=0)
    assert timer(plumtree.on_have(LINKS[2], [NEW.name], 0.0)) == [0.0]
    assert only(Send, plumtree.on_timer(0.0)) == [Send(LINKS[2], Graft(NEW.name))]
    assert recipients(plumtree.broadcast([OTHER], LINKS[0], 1.0), Push) == [LINKS[2]]


def test_a_duplicate_makes_a_link_lazy() -> None:
    plumtree = tree()
    assert plumtree.on_duplicate(LINKS[1]) == [Send(LINKS[1], Prune())]
    assert plumtree.on_duplicate(LINKS[1]) == []
    effects = plumtree.broadcast([NEW], LINKS[0], 0.0)
    assert recipients(effects, Push) == LINKS[2:]
    assert timer(effects) == [HAVE_AFTER_S]
    assert plumtree.on_timer(HAVE_AFTER_S) == [Send(LINKS[1], Have(NEW.name))]
    assert plumtree.on_timer(1.0) == []


def test_announcements_are_batched() -> None:
    plumtree = tree()
    plumtree.on_prune(LINKS[1])
    plumtree.broadcast([NEW], None, 0.0)
    assert timer(plumtree.broadcast([OTHER], None, 0.05)) == []
    assert plumtree.on_timer(HAVE_AFTER_S) == [Send(LINKS[1], Have(NEW.name + OTHER.name))]


def test_a_small_swarm_floods() -> None:
    plumtree = tree(FLOOD_PEERS_MAX)
    assert plumtree.on_duplicate(LINKS[1]) == []
    plumtree.on_prune(LINKS[2])
    assert recipients(plumtree.broadcast([NEW], None, 0.0), Push) == LINKS
    (wait_s,) = timer(plumtree.broadcast([OTHER], LINKS[0], 0.0))
    assert 0 < wait_s < FLOOD_WITHIN_S
    plumtree.mark_known_to(LINKS[3], OTHER.name)
    assert recipients(plumtree.on_timer(wait_s), Push) == LINKS[1:3]


def test_an_announcement_is_not_echoed() -> None:
    plumtree = tree(eager=0)
    plumtree.broadcast([NEW], None, 0.0)
    plumtree.on_have(LINKS[0], [NEW.name], 0.05)
    assert recipients(plumtree.on_timer(HAVE_AFTER_S), Have) == LINKS[1:]


def test_announcers_are_asked_in_turn() -> None:
    plumtree, now = tree(), GRAFT_AFTER_S
    assert timer(plumtree.on_have(LINKS[0], [NEW.name], 0.0)) == [GRAFT_AFTER_S]
    plumtree.on_have(LINKS[1], [NEW.name], 0.1)
    assert plumtree.on_timer(now / 2) != []  # too early: only the timer again
    first = plumtree.on_timer(now)
    assert only(Send, first) == [Send(LINKS[0], Graft(NEW.name))]
    assert timer(first) == [GRAFT_AGAIN_S]
    now += GRAFT_AGAIN_S
    assert only(Send, plumtree.on_timer(now)) == [Send(LINKS[1], Graft(NEW.name))]
    assert plumtree.on_timer(now + GRAFT_AGAIN_S) == []


def test_a_contact_that_arrives_is_not_requested() -> None:
    plumtree = tree()
    plumtree.on_have(LINKS[0], [NEW.name], 0.0)
    plumtree.mark_seen(NEW.name, NEW.contact.sender, 0.2)
    assert plumtree.on_timer(GRAFT_AFTER_S) == []
    assert plumtree.on_have(LINKS[1], [NEW.name], 1.0) == []


def test_a_graft_makes_a_link_eager_and_returns_the_authors() -> None:
    plumtree = tree()
    plumtree.on_prune(LINKS[1])
    plumtree.mark_seen(NEW.name, NEW.contact.sender, 0.0)
    assert plumtree.on_graft(LINKS[1], [NEW.name, OTHER.name]) == [NEW.contact.sender]
    assert LINKS[1] in recipients(plumtree.broadcast([OTHER], None, 0.0), Push)


def test_a_former_neighbour_gets_no_messages() -> None:
    plumtree = tree()
    plumtree.on_have(LINKS[0], [NEW.name], 0.0)
    plumtree.on_prune(LINKS[1])
    plumtree.broadcast([OTHER], None, 0.0)
    plumtree.set_links(LINKS[2:], 100)
    assert only(Send, plumtree.on_timer(GRAFT_AFTER_S)) == []
    assert recipients(plumtree.broadcast([NEW], None, 1.0), Push) == LINKS[2:]
    plumtree.set_links([peer(7), *LINKS], 100)
    assert recipients(plumtree.broadcast([OTHER], None, 2.0), Push) == LINKS[2:]


def test_ids_expire_and_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IDS_MAX", 10)
    monkeypatch.setattr(limits, "MISSING_MAX", 5)
    plumtree = tree()
    for number in range(100):
        plumtree.mark_seen(number.to_bytes(16, "big"), peer(9), 0.0)
    assert sum(plumtree.has_seen(number.to_bytes(16, "big")) for number in range(100)) == 10
    plumtree.mark_seen(NEW.name, NEW.contact.sender, SEEN_S + 1)
    assert plumtree.has_seen(NEW.name)
    assert not any(plumtree.has_seen(number.to_bytes(16, "big")) for number in range(100))
    plumtree.set_links(map(peer, range(100)), 100)
    for link in range(100):
        plumtree.on_have(peer(link), [bytes([n]) * 16 for n in range(50)], 0.0)
    grafts = [send.message for now in range(1, 100) for send in only(Send, plumtree.on_timer(now))]
    assert [len(graft.ids) for graft in grafts] == [5 * 16] * ANNOUNCERS_MAX


def test_a_slightly_early_timer_does_not_spin() -> None:
    plumtree = tree()
    plumtree.on_have(LINKS[0], [NEW.name], 0.0)
    assert recipients(plumtree.on_timer(GRAFT_AFTER_S - broadcast.EARLY_S / 2), Graft) == [LINKS[0]]
