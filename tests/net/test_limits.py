"""The limits of the network leave room for what a round of `diloco` needs, if everybody is relayed."""

import pytest

from p2ptrain.daemon.peers.relaying import MEMORY_SHARE, SESSION_BYTES
from p2ptrain.membership.neighbours import SPARE_MAX
from p2ptrain.net.admission import admitting, join
from p2ptrain.net.blobs import pull
from p2ptrain.net.blobs import server as blobs
from p2ptrain.net.channel import link, preamble
from p2ptrain.net.channel import server as listener
from p2ptrain.net.reach import connector, dial_back, observed_address
from p2ptrain.net.relay import client, server
from p2ptrain.net.relay import rendezvous as reservations
from p2ptrain.planning.group import AT_ONCE_MAX
from p2ptrain.strategies.diloco.history.engine import CONNECTIONS

SERVER_MEMORY = 2 * 10**9
"""What the README asks for."""


@pytest.mark.parametrize("members", [12, 30, AT_ONCE_MAX])
def test_the_limits_fit_a_round(members):
    partners, pulls = members - 1, pull.PULLS_PER_SOURCE
    per_pair = 1 + 2 * pulls
    sessions = members * partners // 2 * per_pair
    calls = 3 * (1 + pulls)
    needs = [
        (per_pair, server.SESSIONS_PER_PAIR_MAX),
        (per_pair, server.SESSIONS_PER_GUEST),
        (partners * per_pair, server.SESSIONS_PER_PEER_MAX),
        (sessions, server.SESSIONS_MAX),
        (sessions, MEMORY_SHARE * SERVER_MEMORY / SESSION_BYTES),
        (members, server.RESERVATIONS_MAX),
        (calls, min(server.CALLS_BURST, client.CALLS_BURST)),
        (partners * 2 * (1 + pulls), min(reservations.CALLS_BURST, server.REPLIES_BURST)),
        (partners * 3, client.ACTIVE_CALLS_MAX),
        (members * client.PLACED_AT_ONCE * 2, preamble.EXPECTED_MAX),
        (members * (2 + client.PLACED_AT_ONCE + pulls), listener.CONNECTIONS_MAX),
        (partners * (1 + pulls), connector.CONNECTIONS_MAX),
        (partners * per_pair, observed_address.REQUESTS_BURST),
        (members * pulls * pull.SPLIT_INTO, blobs.PULLS_MAX),
        (members, link.PENDING_DIALS_MAX),
        (members, SPARE_MAX + CONNECTIONS),
        (members, dial_back.TRIES_ALL_BURST),
        (members, min(join.JOINS_BURST, join.PUBLIC_JOINS_BURST, admitting.PUBLIC_BURST)),
    ]
    assert [(at, needed, limit) for at, (needed, limit) in enumerate(needs) if needed > limit] == []
