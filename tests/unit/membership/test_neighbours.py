"""Neighbour selection: a mesh in a small swarm, a few random links in a large one, and no idle extras."""

from random import Random

import msgspec
import pytest

from p2ptrain.membership import neighbours
from p2ptrain.membership.directory import TTL_S, Directory
from p2ptrain.membership.neighbours import (
    DIALLED,
    IDLE_S,
    LINKS_MAX,
    MESH_AGAIN,
    ROTATE_S,
    SPARE_MAX,
    NeighbourSelection,
    networks_of,
)
from p2ptrain.membership.reputation import Reputation
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import Dial, Effect, Hangup, Send, SetTimer
from p2ptrain.protocol.messages import Contact, Link
from p2ptrain.protocol.types import PeerId
from tests.helpers import Author, only, peer

ME = peer(1)
YES, NO = Link(True), Link(False)


def directory(count: int, network: str = "10.0") -> Directory:
    made = Directory()
    for n in range(1, count + 1):
        made.learn(Author(n).contact(f"{network}.{n >> 8}.{n & 255}:7070"), 0.0)
    return made


class Selection(NeighbourSelection):
    """Keeps the directory that it was given, so that tests can change it."""

    def __init__(self, contacts: Directory, seed: int = 1) -> None:
        super().__init__(ME, Random(seed), Reputation(), contacts)
        self.directory = contacts

    def distance_to(self, other: PeerId) -> float:
        record, own = self.directory.get(other), self.directory.get(ME)
        assert record
        assert own
        return neighbours.distance(record.contact, own.place, len(self.directory))


def large(count: int = 20, seed: int = 1, network: str = "10.0") -> Selection:
    return Selection(directory(count, network), seed)


def dialled(effects: list[Effect]) -> list[PeerId]:
    return [dial.peer for dial in only(Dial, effects)]


def answer(effects: list[Effect], to: PeerId) -> list[Link]:
    return [send.message for send in only(Send, effects) if send.to == to and isinstance(send.message, Link)]


def linked(count: int = 20, seed: int = 1) -> Selection:
    """Return a node whose dialled links are all up."""
    selection = large(count, seed)
    for other in dialled(selection.maintain(0.0)):
        selection.on_up(other, 0.0)
        selection.on_link(other, True, 0.0)
    assert len(selection.neighbours) == DIALLED
    return selection


def ask(selection: NeighbourSelection, other: PeerId, now: float = 0.0) -> list[Link]:
    selection.on_up(other, now)
    return answer(selection.on_link(other, True, now), other)


def test_a_small_swarm_is_a_full_mesh() -> None:
    selection = large(limits.MESH_PEERS_MAX)
    assert len(dialled(selection.maintain(0.0))) == 8
    for n in range(2, 10):
        assert only(Send, selection.on_up(peer(n), 0.0)) == []
    assert selection.is_mesh
    assert len(selection.neighbours) == 8


def test_in_a_larger_swarm_four_are_dialled_and_become_links_when_they_agree() -> None:
    selection = large()
    chosen = dialled(selection.maintain(0.0))
    assert len(chosen) == DIALLED
    assert ME not in chosen
    assert answer(selection.on_up(chosen[0], 0.0), chosen[0]) == [YES]
    assert selection.neighbours == ()
    selection.on_link(chosen[0], True, 0.1)
    assert selection.neighbours == (chosen[0],)


def test_a_peer_that_refuses_is_replaced_and_disconnected() -> None:
    selection = large()
    first = dialled(selection.maintain(0.0))[0]
    selection.on_up(first, 0.0)
    assert len(dialled(selection.on_link(first, False, 0.0))) == 1
    assert [each.peer for each in only(Hangup, selection.maintain(neighbours.LINGER_S))] == [first]


def test_a_link_that_dies_is_replaced_at_once_but_an_unused_connection_is_not_missed() -> None:
    selection = linked()
    unexpected, effects = selection.on_down(selection.neighbours[0], 1.0)
    assert unexpected
    assert len(dialled(effects)) == 1
    taken = [*selection.connected, *dialled(effects)]
    spare = next(peer(n) for n in range(2, 21) if peer(n) not in taken)
    selection.on_up(spare, 1.0)
    assert selection.on_down(spare, 2.0)[0] is False


def test_four_more_are_accepted_and_then_only_nearer_ones() -> None:
    selection = linked()
    others = [peer(n) for n in range(2, 21) if peer(n) not in selection.neighbours]
    answers = [ask(selection, other) for other in others]
    assert answers[: LINKS_MAX - DIALLED] == [[YES]] * (LINKS_MAX - DIALLED)
    assert len(selection.neighbours) == LINKS_MAX
    nearest = sorted(others, key=selection.distance_to)[: LINKS_MAX - DIALLED]
    assert [other for other in others if other in selection.neighbours] == sorted(nearest)


def test_distant_peers_are_refused_in_a_large_swarm() -> None:
    """A peer cannot collect links by asking every member."""
    selection = large(1000)
    selection.maintain(0.0)
    answers = [ask(selection, peer(n)) for n in range(2, 1001)]
    near = [n for n in range(2, 1001) if selection.distance_to(peer(n)) <= neighbours.REACH]
    assert 2 <= len(near) <= 30
    assert sum(each == [YES] for each in answers) <= len(near)


def test_both_sides_agree_on_eligibility() -> None:
    made = directory(1000)
    for number in range(1, 50):
        asker = made.get(peer(number))
        assert asker is not None
        found = set(neighbours.nearest(asker.contact, made))
        near = {
            r.contact.sender
            for r in made
            if neighbours.distance(asker.contact, r.place, 1000) <= neighbours.REACH
        }
        assert found == near, number


def test_a_stranger_gets_no_link() -> None:
    assert ask(linked(), peer(999)) == [NO]


def test_no_more_than_two_links_lead_into_one_public_network() -> None:
    crowd = large(20, network="198.41")
    for n in range(2, 21):
        contact = Author(n, boot=2).contact(f"198.41.0.{n}:7070")
        crowd.directory.learn(contact, 0.0)
    assert len(dialled(crowd.maintain(0.0))) == neighbours.NETWORK_LINKS_MAX
    assert len(dialled(large(20, network="192.168").maintain(0.0))) == DIALLED


def test_neighbours_that_move_into_one_network_do_not_keep_others_out() -> None:
    selection = linked()
    for number, other in enumerate(selection.neighbours, start=1):
        author = Author(int.from_bytes(other, "big"), boot=2)
        selection.directory.learn(author.contact(f"198.41.0.{number}:7070"), 0.0)
    assert len(dialled(selection.on_down(selection.neighbours[0], 1.0)[1])) == 1


@pytest.mark.parametrize(
    ("text", "network"),
    [
        ("198.41.0.7:1", ["198.41.0.0/24"]),
        ("[2606:4700:1:2::3]:1", ["2606:4700:1::/48"]),
        ("192.168.1.2:1", []),
        ("via:abc", []),
        ("\x00", []),
        ("[::1%lo]:1", []),
    ],
)
def test_networks_are_parsed_from_any_address(text: str, network: list[str]) -> None:
    assert networks_of((text,)) == network


def test_one_link_of_four_is_replaced_every_ten_minutes() -> None:
    selection = linked()
    selection.maintain(0.0)
    before = selection.neighbours
    effects = selection.maintain(1.3 * ROTATE_S)
    (ended,) = [send.to for send in only(Send, effects) if send.message == NO]
    assert ended in before
    assert len(dialled(effects)) == 1
    assert dialled(effects) != [ended]


def test_only_idle_connections_are_closed() -> None:
    selection = linked()
    one, other = [peer(n) for n in range(2, 21) if peer(n) not in selection.neighbours][:2]
    selection.on_up(one, 0.0)
    selection.on_up(other, 0.0)
    selection.on_used(other, IDLE_S / 2)
    assert [each.peer for each in only(Hangup, selection.maintain(IDLE_S))] == [one]


def test_partners_in_long_rounds_stay_connected() -> None:
    selection = linked()
    selection.busy_max = 1
    partner = next(peer(n) for n in range(2, 21) if peer(n) not in selection.neighbours)
    selection.on_up(partner, 0.0)
    assert partner not in [each.peer for each in only(Hangup, selection.maintain(2 * IDLE_S))]
    selection.busy_max = 0
    assert partner in [each.peer for each in only(Hangup, selection.maintain(2 * IDLE_S))]


def test_a_pending_link_is_not_closed() -> None:
    selection = linked()
    for spare in [peer(n) for n in range(2, 21) if peer(n) not in selection.neighbours]:
        selection.on_up(spare, 0.0)
    effects = selection.on_down(selection.neighbours[0], IDLE_S)[1]
    (asked,) = [send.to for send in only(Send, effects) if send.message == YES]
    assert asked not in [each.peer for each in only(Hangup, effects)]


def test_the_oldest_surplus_connections_are_closed() -> None:
    selection = linked(60)
    others = [peer(n) for n in range(2, 61) if peer(n) not in selection.neighbours]
    ended = [
        each.peer for n, other in enumerate(others) for each in only(Hangup, selection.on_up(other, n / 100))
    ]
    assert ended[:5] == others[:5]
    assert len(ended) == len(others) - SPARE_MAX


def test_the_topology_switches_with_hysteresis() -> None:
    selection = large(limits.MESH_PEERS_MAX + 1)
    selection.maintain(0.0)
    assert not selection.is_mesh
    for gone in range(limits.MESH_PEERS_MAX + 1, MESH_AGAIN, -1):
        assert not selection.is_mesh
        selection.directory.expire((20 - gone) * (TTL_S + 1), [peer(n) for n in range(1, gone)])
        selection.maintain(1.0)
    assert selection.is_mesh


def test_spare_connections_stay_open_in_a_nearly_small_swarm() -> None:
    """A peer that still sees a small swarm would redial each time."""
    selection = linked(SPARE_MAX + 1)
    newcomer = next(peer(n) for n in range(2, SPARE_MAX + 1) if peer(n) not in selection.neighbours)
    selection.on_up(newcomer, 0.0)
    assert len(only(Hangup, selection.maintain(IDLE_S))) == 1
    selection.on_up(newcomer, 0.0)
    selection.directory.expire(TTL_S + 1, [peer(n) for n in range(1, SPARE_MAX + 1)])
    assert only(Hangup, selection.maintain(2 * IDLE_S)) == []
    assert not selection.is_mesh


def test_outgrowing_the_mesh_triggers_link_requests() -> None:
    selection = large(limits.MESH_PEERS_MAX)
    for n in range(2, limits.MESH_PEERS_MAX + 1):
        selection.on_up(peer(n), 0.0)
    selection.directory.learn(Author(50).contact("10.0.0.50:7070"), 0.0)
    effects = selection.on_up(peer(50), 0.0)
    assert not selection.is_mesh
    assert len([send for send in only(Send, effects) if send.message == YES]) == DIALLED
    assert only(SetTimer, effects), "maintenance continues"


def test_a_link_request_times_out() -> None:
    selection = large()
    chosen = dialled(selection.maintain(0.0))
    for other in chosen:
        selection.on_up(other, 0.0)
    again = dialled(selection.maintain(neighbours.REPLY_TIMEOUT_S))
    assert len(again) == DIALLED
    assert not {*again} & {*chosen}


def test_an_isolated_node_dials_any_member() -> None:
    selection = large(200)
    selection.maintain(0.0)
    assert len(dialled(selection.dial_if_isolated(0.0))) == 1
    assert linked().dial_if_isolated(0.0) == []


def test_the_ring_position_depends_on_the_certificate() -> None:
    made = directory(2)
    contact = made.get(ME).contact  # type: ignore[union-attr]
    again = Author(1, boot=2).contact("203.0.113.1:1")
    other = msgspec.structs.replace(again, message=Contact(b"another certificate"))
    places = []
    for each in (contact, again, other):
        fresh = Directory()
        places.append(fresh.learn(each, 0.0).place)  # type: ignore[union-attr]
    assert places[0] == places[1] != places[2]
