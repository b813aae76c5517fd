"""Measures the cost of watching a daemon in a large swarm: `python -m benchmarks.daemons.watch_cost`."""

import argparse
import os
import tempfile
import threading
import time
from pathlib import Path

import psutil

from benchmarks.store import store
from p2ptrain.control.client import Client
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from tests.daemon.helpers import Home


def fill(folder: SwarmFolder, peers: int) -> None:
    """Add offline members to a swarm."""
    admission, contacts = folder.admission(), {}
    assert admission is not None
    for number in range(peers):
        member = Identity.create()
        chain = admission.enroll(member.peer, Role.MEMBER).chain
        contact = Contact(chain, (f"127.0.0.1:{2000 + number}",), f"peer-{number}", "0.1.0", True)
        contacts[member.peer] = Sealer(member, folder.swarm, MessageCodec(), 1).seal(contact).raw
    folder.save_contacts(contacts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--peers", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=40.0, help="duration of each measurement")
    given = parser.parse_args()
    os.environ["PYTHONPATH"] = os.pathsep.join(
        [str(Path(__file__).parents[2] / "tests" / "daemon"), os.environ.get("PYTHONPATH", "")]
    )
    with tempfile.TemporaryDirectory() as folder:
        home = Home(Path(folder) / "home")
        home.found(task="digits")
        fill(home.folder, given.peers)
        home.start("start", "--paused")
        try:
            for watchers in (0, 1, 4):
                show(Client(home.control), watchers, given.seconds)
        finally:
            home.end()


def show(client: Client, watchers: int, seconds: float) -> None:
    """Print the daemon's CPU and memory use with this many watchers."""
    daemon, over = psutil.Process(client.endpoint.pid), threading.Event()

    def follow() -> None:
        for _ in client.watch():
            if over.is_set():
                return

    threads = [threading.Thread(target=follow) for _ in range(watchers)]
    for thread in threads:
        thread.start()
    time.sleep(3)
    before, began = sum(daemon.cpu_times()[:2]), time.monotonic()
    time.sleep(seconds)
    share = (sum(daemon.cpu_times()[:2]) - before) / (time.monotonic() - began)
    over.set()
    for thread in threads:
        thread.join()
    store({"watchers": watchers, "cores": share, "memory_mb": daemon.memory_info().rss / 1e6})


if __name__ == "__main__":
    main()
