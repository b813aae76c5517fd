"""Two computers on one LAN: joining without an invite, and finding each other afterwards."""

import re
from concurrent.futures import ThreadPoolExecutor

from lab.daemon.helpers import p2ptrain, until
from tests.daemon.conftest import MakeHome
from tests.daemon.lan import Host, hosts, ip, needs_root  # noqa: F401


@needs_root
def test_asking_to_join_and_finding_each_other_at_new_addresses(hosts: tuple[Host, Host]) -> None:  # noqa: F811
    founder, guest = hosts
    assert p2ptrain("--home", founder.home, "swarm", "create", "--task=digits", "--name=friends").code == 0
    founder.start_paused()
    outcome = guest.call("join", "--yes")
    assert outcome.code == 6
    assert "swarm visible" in outcome.err
    assert "swarm visible" in founder.call("swarm", "requests").err

    assert founder.call("swarm", "visible").code == 0
    founder.until(lambda status: "shown to everyone on eth0" in status.lan, "it is not shown")
    with ThreadPoolExecutor(1) as pool:
        joining = pool.submit(guest.call, "join", "--yes")
        requests = until(founder.requests, "no join request arrives")
        code = requests[0]["code"]
        assert founder.call("status", "--json").json["asking"] == 1
        assert requests[0]["address"] == "10.77.0.2"
        assert "no join request" in founder.call("swarm", "admit", "not", "it").err
        assert founder.call("swarm", "admit", *code.split()).code == 0
    joined = joining.result()
    assert joined.code == 0, joined.err
    assert re.search(r"your code is  (\d{3} \d{3})", joined.err)[1] == code  # type: ignore[index]
    assert "joined `friends`" in joined.err

    assert founder.call("swarm", "visible", "--off").code == 0
    for last, host in enumerate(hosts, 1):
        ip(f"-n {host.namespace} address flush dev eth0")
        ip(f"-n {host.namespace} address add 10.88.0.{last}/24 dev eth0")
    guest.start_paused()
    founder.until(lambda status: [one.connected for one in status.node.peers] == [True], "no connection")
    founder.until(lambda status: re.match(r"announced on eth0.*: 1$", status.lan), "no member is found")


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
