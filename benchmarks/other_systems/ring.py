"""Two members that average by the ring of `allreduce`, over mutual TLS."""

import asyncio
import time

import numpy as np

from benchmarks.other_systems.pair import ADDRESSES, Pair
from lab.net.transfer import IgnoreEvents
from p2ptrain.daemon.training.ring_allreduce import RingPosition, average
from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import Issuer, Root
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.types import PeerId

PORT = 7000
TIMEOUT_S = 300.0


async def seconds_of_means(computers: Pair, numbers: int, rounds: int) -> list[float]:
    """Average random float32 values and return the duration of each round."""
    issuer = Root.create(wall_clock()).appoint(wall_clock())
    identities = [Identity.create() for _ in computers]
    group = tuple(identity.peer for identity in identities)

    async def take_part(rank: int) -> list[float]:
        return await _take_part(identities[rank], issuer, group, rank, numbers, rounds)

    members = [computer.call(take_part(rank), TIMEOUT_S) for rank, computer in enumerate(computers)]
    return [max(times) for times in zip(*await asyncio.gather(*members), strict=True)]


async def _take_part(
    identity: Identity, issuer: Issuer, group: tuple[PeerId, ...], rank: int, numbers: int, rounds: int
) -> list[float]:
    membership = issuer.certify(identity.peer, Role.MEMBER, rank, wall_clock())
    transport = Transport(identity, membership, IgnoreEvents(), allow=is_dialable)
    await transport.start(ADDRESSES[rank], PORT)
    transport.learn(group[1 - rank], [f"{ADDRESSES[1 - rank]}:{PORT}"])
    weights = np.random.default_rng(rank).standard_normal(numbers, dtype=np.float32)
    times = []
    for number in range(rounds):
        began = time.perf_counter()
        await average(transport.streams, RingPosition(group, rank, f"{number:032x}", TIMEOUT_S), weights, 1.0)
        times.append(time.perf_counter() - began)
    await transport.close()
    return times
