"""Two computers on one LAN: joining without an invite, and finding each other afterwards."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.daemon.conftest import MakeHome
from tests.daemon.helpers import PATIENCE_S, Outcome, p2ptrain, until

needs_root = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0 or shutil.which("ip") is None,
    reason="makes network namespaces: needs Linux, root and the command `ip` (iproute2)",
)
CONFIG = '[training]\ndevice = "cpu"\n[limits]\nthreads = 1\n[when]\non_battery = true\n'


class Host:
    """A network namespace with a home folder."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.home = folder
        folder.mkdir()
        (folder / "config.toml").write_text(CONFIG)
        self.joining: subprocess.Popen[str] | None = None

    def argv(self, *words: str) -> list[str]:
        inside = ["ip", "netns", "exec", self.name]
        return [*inside, sys.executable, "-m", "p2ptrain", "--home", str(self.home), *words]

    def call(self, *words: str) -> Outcome:
        done = subprocess.run(
            self.argv(*words), capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
        return Outcome(done.returncode, done.stdout, done.stderr)

    def status(self) -> Any:
        return self._query("status")

    def requests(self) -> Any:
        return self._query("swarm", "requests")["requests"]

    def _query(self, *words: str) -> Any:
        time.sleep(0.5)  # each poll starts a process, which would keep a core busy
        return self.call(*words, "--json").json

    def join(self) -> subprocess.Popen[str]:
        self.joining = subprocess.Popen(self.argv("join", "--yes"), stderr=subprocess.PIPE, text=True)
        return self.joining

    def end(self) -> None:
        if self.joining is not None:
            self.joining.kill()
            self.joining.communicate()
        self.call("stop", "--now")
        subprocess.run(["ip", "netns", "del", self.name], check=False, capture_output=True)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host]]:
    first, second = (Host(f"p2pd-{os.getpid()}-{n}", tmp_path / f"house{n}") for n in (1, 2))

    def ip(*words: str) -> None:
        subprocess.run(["ip", *words], check=True, capture_output=True)

    try:
        for host in (first, second):
            ip("netns", "add", host.name)
        ip(*f"-n {first.name} link add eth0 type veth peer name eth0 netns {second.name}".split())
        for last, host in enumerate((first, second), 1):
            ip("-n", host.name, "address", "add", f"10.77.0.{last}/24", "dev", "eth0")
            for link in ("lo", "eth0"):
                ip("-n", host.name, "link", "set", link, "up")
        yield first, second
    finally:
        for host in (first, second):
            host.end()


@needs_root
def test_asking_to_join_and_finding_each_other_at_new_addresses(hosts: tuple[Host, Host]) -> None:
    founder, guest = hosts
    assert p2ptrain("--home", founder.home, "swarm", "create", "--task=digits", "--name=friends").code == 0
    assert founder.call("start", "--detach", "--paused").code == 0
    outcome = guest.call("join", "--yes")
    assert outcome.code == 6
    assert "swarm visible" in outcome.err
    assert "swarm visible" in founder.call("swarm", "requests").err

    assert founder.call("swarm", "visible").code == 0
    until(lambda: "shown to everyone on eth0" in founder.status()["lan"], "it is not shown")
    joining = guest.join()
    requests = until(founder.requests, "no join request arrives")
    code = requests[0]["code"]
    assert founder.status()["asking"] == 1
    assert requests[0]["address"] == "10.77.0.2"
    assert "no join request" in founder.call("swarm", "admit", "not", "it").err
    assert founder.call("swarm", "admit", *code.split()).code == 0
    _, shown = joining.communicate(timeout=PATIENCE_S)
    assert joining.returncode == 0, shown
    assert re.search(r"your code is  (\d{3} \d{3})", shown)[1] == code  # type: ignore[index]
    assert "joined `friends`" in shown

    assert founder.call("swarm", "visible", "--off").code == 0
    for last, host in enumerate(hosts, 1):
        for words in (("flush", "dev", "eth0"), ("add", f"10.88.0.{last}/24", "dev", "eth0")):
            subprocess.run(["ip", "-n", host.name, "address", *words], check=True)
    assert guest.call("start", "--detach", "--paused").code == 0
    until(
        lambda: [peer["connected"] for peer in founder.status()["node"]["peers"]] == [True],
        "they do not connect",
    )
    until(lambda: re.match(r"announced on eth0.*: 1$", founder.status()["lan"]), "no member is found")


def test_only_an_issuer_can_make_a_swarm_visible(homes: MakeHome) -> None:
    home = homes()
    home.found(task="digits")
    (home.folder.path / "issuer").unlink()
    outcome = home.call("swarm", "visible")
    assert outcome.code == 2
    assert "admit" in outcome.err


def test_visibility_can_be_set_at_creation_and_turned_off(homes: MakeHome) -> None:
    home = homes()
    home.found("--visible", task="digits")
    assert home.folder.visible
    assert "hidden" in home.call("swarm", "visible").err
    assert home.call("swarm", "visible", "--off").code == 0
    assert not home.folder.visible


def test_a_daemon_with_lan_off_does_not_search(homes: MakeHome) -> None:
    home = homes()
    home.found()
    home.start_paused()
    assert "lan = false" in home.now().lan
    assert "swarm visible" in home.call("swarm", "requests").err
    assert "local network" in home.call("join").err
