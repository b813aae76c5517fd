"""An issuer in its own process, so that the cost of an attack can be measured.

Run as: python -m tests.net.hardened asyncio|uvloop FOLDER; the folder holds `identity.pem` and `issuer`.
It reads one JSON request per line and prints one JSON reply.
"""

import asyncio
import gc
import importlib
import json
import re
import sys
from functools import partial
from pathlib import Path

import psutil

from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.admission import join
from p2ptrain.net.admission.admitting import Admission, AdmissionRegistry
from p2ptrain.net.admission.join import JoinServer
from p2ptrain.net.admission.state_gossip import StateGossip
from p2ptrain.net.admission.swarm_state import SwarmStateStore
from p2ptrain.net.blobs import server as blob_server
from p2ptrain.net.blobs.fetch import fetch
from p2ptrain.net.channel import link, server
from p2ptrain.net.reach import client
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import decode_issuer
from p2ptrain.net.trust.certificates import Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import Offence, P2PTrainError
from p2ptrain.protocol.types import BlobId, PeerId, Ref, blob_id, chunk_count, chunk_digest

BLOB_BYTES = 16 * limits.MIB

FETCH_S = 20.0

SHORTER = (
    (server, "SLOW_S"),
    (server, "STRANGER_S"),
    (server, "IDLE_S"),
    (server, "RESPONSE_S"),
    (client, "BODY_S"),
    (join, "REQUEST_S"),
    (blob_server, "STALLED_S"),
)
TIMEOUT_S = 1.0
"""In place of 5 to 30 s."""


class Victim:
    """A node that echoes every frame and reports its resource use."""

    def __init__(self, folder: Path) -> None:
        self.identity = Identity.load(folder / "identity.pem")
        issuer = decode_issuer((folder / "issuer").read_bytes())
        membership = issuer.certify(self.identity.peer, Role.ISSUER, 0, wall_clock())
        self.folder = folder
        self.blob = blob_id(BLOB_BYTES, [chunk_digest(bytes(limits.MIB))] * chunk_count(BLOB_BYTES))
        with (folder / self.blob).open("wb") as zeros:
            zeros.truncate(BLOB_BYTES)
        admission = Admission(issuer, AdmissionRegistry(), lambda _: None, lambda _: False)
        reception = JoinServer(admission, self.identity.peer, b"manifest", bytes(64), lambda: [])
        store = SwarmStateStore(issuer.root_key, b"", lambda _: None)
        gossip = StateGossip(store, self.offended)
        self.offences: list[str] = []
        self.ups = 0
        self.base = self.first_base = self.idle_sockets = 0
        self.transport = gossip.transport = Transport(
            self.identity,
            membership,
            self,
            blobs=self.folder,
            reception=reception,
            routes=gossip.routes(),
            allow=partial(is_dialable, loopback=True),
        )

    # -- events ------------------------------------------------------------------------------------

    def peer_up(self, peer: PeerId) -> None:
        self.ups += 1

    def peer_down(self, peer: PeerId, reason: str) -> None:
        pass

    def received(self, peer: PeerId, frame: bytes) -> None:
        self.transport.send(peer, frame)

    def offended(self, peer: PeerId, offence: Offence, detail: str) -> None:
        self.offences.append(offence.name)

    # -- questions ---------------------------------------------------------------------------------

    async def reset_baseline(self) -> dict[str, object]:
        """Measure memory use from now on."""
        gc.collect()
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        self.base = psutil.Process().memory_info().rss
        self.first_base = self.first_base or self.base
        return {}

    async def costs(self) -> dict[str, object]:
        """Return the peak memory above the baseline and the number of open connections."""
        found = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
        assert found
        offences, self.offences = self.offences, []
        return {
            "rise": int(found[1]) * 1024 - self.base,
            "rise_of_all": int(found[1]) * 1024 - self.first_base,
            "connections": count_sockets() - self.idle_sockets,
            "offences": offences,
        }

    async def dial(self, peer: str, address: str) -> dict[str, object]:
        """Connect to a peer."""
        return {"up": await self.transport.dial(PeerId(bytes.fromhex(peer)), [address])}

    async def fetch(self, peer: str, address: str) -> dict[str, object]:
        """Request weights and the swarm state from a peer."""
        source = PeerId(bytes.fromhex(peer))
        self.transport.learn(source, [address])
        said = []
        for work in (
            fetch(self.transport, source, BlobId(Ref("0" * 64)), 2**21, self.folder, FETCH_S),
            client.ask(self.transport, "GET", source, "/state", bytes_max=2**16),
        ):
            try:
                said.append(repr(await work))
            except P2PTrainError as error:
                said.append(f"{type(error).__name__}: {error.message}")
        return {"said": said}


def count_sockets() -> int:
    """psutil would parse every connection of the system, which takes longer than most attacks."""
    return sum(path.is_socket() for path in Path("/proc/self/fd").iterdir())


def tell(**what: object) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


async def main() -> None:
    for module, name in SHORTER:
        assert getattr(module, name) >= TIMEOUT_S
        setattr(module, name, TIMEOUT_S)
    server.HANDSHAKE_S = 3 * TIMEOUT_S  # honest members must meet this one too
    link.CLOSE_S = server.CLOSE_S = server.SHUTDOWN_S = 0.2
    loop = asyncio.get_running_loop()
    victim = Victim(Path(sys.argv[2]))
    await victim.transport.start("127.0.0.1")
    victim.idle_sockets = count_sockets()
    gc.freeze()
    tell(port=victim.transport.port, blob=victim.blob)
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        request = json.loads(line)
        tell(**await getattr(victim, request.pop("do"))(**request))
    await victim.transport.close()


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=importlib.import_module(sys.argv[1]).new_event_loop) as runner:
        runner.run(main())
