"""Two computers on a network of their own."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab.daemon.helpers import Home, Outcome, run_inside, wait_for_link
from lab.net.namespaces import inside

needs_root = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None,
    reason="makes network namespaces: needs Linux, root and the command `ip` (iproute2)",
)
CONFIG = '[training]\ndevice = "cpu"\n[limits]\nthreads = 1\n[when]\non_battery = true\n'


class Host(Home):
    """A home in a network namespace of its own."""

    def __init__(self, namespace: str, folder: Path) -> None:
        super().__init__(folder, CONFIG)
        self.namespace = namespace

    def call(self, *args: object, stdin: str = "") -> Outcome:
        return run_inside(self.namespace, self.home, *args)

    def refresh(self) -> bool:
        with inside(self.namespace):
            return super().refresh()

    def requests(self) -> Any:
        with inside(self.namespace):
            return super().call("swarm", "requests", "--json").json["requests"]


def ip(line: str) -> None:
    subprocess.run(["ip", *line.split()], check=True, capture_output=True)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host]]:
    names = [f"p2pd-{os.getpid()}-{number}" for number in (1, 2)]
    first, second = (Host(name, tmp_path / name) for name in names)
    try:
        for name in names:
            ip(f"netns add {name}")
        ip(f"-n {names[0]} link add eth0 type veth peer name eth0 netns {names[1]}")
        for last, name in enumerate(names, 1):
            ip(f"-n {name} address add 10.77.0.{last}/24 dev eth0")
            for link in ("lo", "eth0"):
                ip(f"-n {name} link set {link} up")
        for name in names:
            wait_for_link(name)
        yield first, second
    finally:
        for host in (first, second):
            host.end()
            subprocess.run(["ip", "netns", "del", host.namespace], check=False, capture_output=True)
