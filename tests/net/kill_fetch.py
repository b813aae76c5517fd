"""Kills a downloading process at random points.

The next process must finish the file without downloading much of it again.

The full run takes minutes: python -m tests.net.kill_fetch --kills 100 --seed 1. A sample runs with
`-m thorough`. Without a limit (`--mbit 0`), loopback buffers a few MB more than a home connection would.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path
from random import Random

from p2ptrain.net.addresses import is_dialable
from p2ptrain.net.blobs.fetch import fetch
from p2ptrain.net.channel.traffic import Bandwidth
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.authority import Root, decode_issuer
from p2ptrain.net.trust.certificates import Membership, Role, wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.types import BlobId, PeerId, Ref, hash_blob

FETCH_S = 120.0
POLL_S = 0.001
TIMES_MAX = 1.1


class IgnoreEvents:
    """Ignores all transport events."""

    def __getattr__(self, _: str) -> object:
        return lambda *_: None


def transport(identity: Identity, membership: Membership, **options: object) -> Transport:
    return Transport(
        identity, membership, IgnoreEvents(), allow=partial(is_dialable, loopback=True), **options
    )  # type: ignore[arg-type]


async def reader(issuer: Path, source: str, address: str, blob: str, size: int, folder: Path) -> None:
    """Download a blob. This runs in the process that gets killed."""
    identity = Identity.create()
    membership = decode_issuer(issuer.read_bytes()).certify(identity.peer, Role.MEMBER, 0, wall_clock())
    node = transport(identity, membership)
    await node.start("127.0.0.1")
    peer = PeerId(bytes.fromhex(source))
    node.learn(peer, [address])
    await fetch(node, peer, BlobId(Ref(blob)), size, folder, FETCH_S)
    await node.close()


async def start_reader(
    issuer: Path, source: PeerId, address: str, blob: str, size: int, folder: Path
) -> asyncio.subprocess.Process:
    """Run `reader` in a new process."""
    arguments = map(str, (issuer, source.hex(), address, blob, size, folder))
    return await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.net.kill_fetch", "--read", *arguments
    )


class BlobSource:
    """One source of weights, and readers of it that can be killed."""

    def __init__(self, folder: Path, mbit: float) -> None:
        self._folder = folder
        self._issuer = folder / "issuer"
        issuer = Root.create(wall_clock()).appoint(wall_clock())
        self._issuer.write_bytes(issuer.encode())
        self._given, self._taken = folder / "given", folder / "taken"
        self._given.mkdir()
        self._taken.mkdir()
        self._me = Identity.create()
        membership = issuer.certify(self._me.peer, Role.MEMBER, 0, wall_clock())
        self.node = transport(self._me, membership, blobs=self._given, bandwidth=Bandwidth(up_mbit=mbit))

    @property
    def sent(self) -> int:
        return self.node.traffic.total.blobs_up

    async def kill_once(self, data: bytes, share: float) -> float:
        """Kill a reader after `share` of the data and let another finish. Return bytes sent per blob byte.

        Raises:
            AssertionError: the file is not right.
        """
        blob, before = hash_blob(data), self.sent
        (self._given / blob).write_bytes(data)
        first = await self._read(blob, len(data))
        while self.sent - before < share * len(data) and first.returncode is None:
            await asyncio.sleep(POLL_S)
        if first.returncode is None:
            first.kill()
        await first.wait()
        second = await self._read(blob, len(data))
        assert await second.wait() == 0
        assert (self._taken / blob).read_bytes() == data
        assert [path.name for path in self._taken.iterdir()] == [blob]
        (self._given / blob).unlink()
        (self._taken / blob).unlink()
        return (self.sent - before) / len(data)

    async def _read(self, blob: str, size: int) -> asyncio.subprocess.Process:
        address = f"127.0.0.1:{self.node.port}"
        return await start_reader(self._issuer, self._me.peer, address, blob, size, self._taken)


async def kill_many(folder: Path, kills: int, seed: int, size: int, mbit: float) -> list[float]:
    """Return the result of `kill_once` for each of `kills` random blobs."""
    rng = Random(seed)
    source = BlobSource(folder, mbit)
    await source.node.start("127.0.0.1")
    try:
        return [await source.kill_once(rng.randbytes(size), rng.random()) for _ in range(kills)]
    finally:
        await source.node.close()


def main() -> int:
    """Run the experiment and print a summary."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", 1)[0])
    parser.add_argument("--kills", type=int, default=100)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--mib", type=int, default=32)
    parser.add_argument("--mbit", type=float, default=100.0)
    parser.add_argument("--read", nargs=6)
    asked = parser.parse_args()
    if asked.read:
        issuer, source, address, blob, size, into = asked.read
        asyncio.run(reader(Path(issuer), source, address, blob, int(size), Path(into)))
        return 0
    print(f"seed {asked.seed}")  # noqa: T201
    with tempfile.TemporaryDirectory() as folder:
        size = asked.mib * limits.MIB + 77
        times = asyncio.run(kill_many(Path(folder), asked.kills, asked.seed, size, asked.mbit))
    print(  # noqa: T201
        f"{asked.kills} kills: every file right; bytes sent for each byte:"
        f" {statistics.mean(times):.3f} on average, {max(times):.3f} at worst"
    )
    return int(max(times) > TIMES_MAX)


if __name__ == "__main__":
    sys.exit(main())
