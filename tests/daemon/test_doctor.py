"""Each check of `p2ptrain doctor` detects its failure, using a real one where possible."""

import os
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import click
import msgspec
import pytest
from msgspec.structs import replace

from lab.daemon.helpers import Home
from p2ptrain.cli.commands.doctor import GLYPHS, format_finding, summary
from p2ptrain.control.api import Endpoint, Finding
from p2ptrain.daemon.doctor import computer, network
from p2ptrain.daemon.doctor import diagnosis as doctor
from p2ptrain.daemon.doctor import gpu as graphics
from p2ptrain.daemon.doctor.diagnosis import redact
from p2ptrain.daemon.doctor.gpu import GraphicsCards, TorchProbe
from p2ptrain.daemon.public.owners import set_rules
from p2ptrain.home.config import NetworkSettings
from p2ptrain.home.swarms import SwarmFolder, free_port
from p2ptrain.net.admission.succession import Motion, VoteAction, sign_vote
from p2ptrain.net.interfaces import Interface
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.limits import GIB, MIB
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.process.hardware import ProbeRequest, ProbeResult, ProbeStep
from tests.daemon.findings import CPU, WITHOUT, assert_problem, of
from tests.systems import IS_WINDOWS, windows_lacks

needs_root = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0, reason="mounts a full disk: needs Linux and root"
)


@pytest.fixture(autouse=True)
def long_probe_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Importing torch is slow while other tests run."""
    monkeypatch.setattr(graphics, "PROBE_TIMEOUT_S", 60.0)


@pytest.fixture
def without_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the torch probe with a canned result."""
    canned = msgspec.json.encode(WITHOUT).decode()
    monkeypatch.setattr(
        doctor, "TorchProbe", partial(TorchProbe, command=(sys.executable, "-c", f"print({canned!r})"))
    )


# -- the computer ----------------------------------------------------------------------------------


def test_the_versions_are_shown() -> None:
    assert computer.versions().state == "ok"
    assert "torch 2." in computer.versions().seen


def test_little_memory_is_a_warning() -> None:
    assert_problem(computer.memory(GIB - 1), "warning", "1.1 GB", "other programs")
    assert computer.memory(GIB).state == "ok"


def test_low_disk_space_is_reported(tmp_path: Path) -> None:
    def with_free(count: int) -> Finding:
        return computer.disk(tmp_path / "not" / "yet", lambda _: SimpleNamespace(free=count))

    assert_problem(with_free(199 * MIB), "failure", "0.2 GB", "space")
    assert_problem(with_free(GIB), "warning", "1.1 GB", "space")
    assert with_free(3 * GIB).state == "ok"
    assert computer.disk(tmp_path).state in ("ok", "warning")


@pytest.fixture
def full_disk(tmp_path: Path) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", tmp_path], check=True)
    (tmp_path / "filler").write_bytes(bytes(64 * 1024))
    yield tmp_path
    subprocess.run(["umount", tmp_path], check=True)


@needs_root
def test_a_full_disk_is_a_failure(full_disk: Path) -> None:
    assert_problem(computer.disk(full_disk), "failure", "cannot write", "space")


def test_a_home_that_is_not_a_folder_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "home").write_text("")
    assert_problem(computer.disk(tmp_path / "home"), "failure", "cannot write")


# -- torch, the task and its data, in a process of their own ---------------------------------------


def probe(task: str = "", **environment: str) -> ProbeResult:
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value, prepend=os.pathsep if name == "PYTHONPATH" else None)
        return TorchProbe(ProbeRequest("cpu", task)).finish()


def test_another_version_of_the_task_is_a_failure() -> None:
    found = msgspec.structs.replace(WITHOUT, task_version="1")
    assert computer.task(Manifest(name="x", task="digits"), found).state == "ok"
    newer = computer.task(Manifest(name="x", task="digits", task_version="2", pins_version=True), found)
    assert_problem(newer, "failure", "version 2", "install")


def test_a_torch_that_cannot_be_imported_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text("raise ImportError('libcudart.so.12: cannot open shared object file')")
    found = probe("digits", PYTHONPATH=str(tmp_path), TEST_FORK_SERVER="")
    assert_problem(graphics.gpu(GraphicsCards(), found), "failure", "libcudart.so.12", "reinstall")
    assert computer.task(Manifest(name="x", task="digits"), found).state == "skipped"


@pytest.mark.usefixtures("forked_trainers")
def test_a_missing_task_and_missing_data_are_failures(tmp_path: Path) -> None:
    manifest = Manifest(name="x", task="x")
    assert_problem(computer.task(manifest, probe("nowhere:task")), "failure", "nowhere", "install")
    without = probe("mnist", P2PTRAIN_DATA=str(tmp_path))
    assert_problem(computer.data(without), "failure", "MNIST", "P2PTRAIN_DATA")
    (tmp_path / "broken.py").write_text(
        "import p2ptrain.tasks.digits as d, dataclasses\n"
        "task = dataclasses.replace(d.task, data=lambda cfg, split: 1 / 0)\n"
    )
    broken = probe("broken:task", PYTHONPATH=str(tmp_path))
    assert_problem(computer.data(broken), "failure", "ZeroDivisionError")


def test_a_hung_probe_times_out_and_keeps_its_partial_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graphics, "PROBE_TIMEOUT_S", 1.0)
    line = msgspec.json.encode(ProbeResult(ProbeStep.TASK, "2.13.0", chosen=CPU, task_version="1")).decode()
    hanging = f"import time; print({line!r}, flush=True); time.sleep(60)"
    found = TorchProbe(ProbeRequest(), (sys.executable, "-c", hanging)).finish()
    manifest = Manifest(name="x", task="x")
    assert computer.task(manifest, found).state == "ok"
    assert computer.data(found).state == "skipped"


def test_a_torch_that_never_answers_is_no_all_clear() -> None:
    silent = TorchProbe(ProbeRequest(), (sys.executable, "-c", "import time; time.sleep(60)"), 0.1).finish()
    assert_problem(graphics.gpu(GraphicsCards(), silent), "failure", "not checked")


def test_a_slow_torch_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graphics, "PROBE_TIMEOUT_S", 0.5)
    slow = f"import time; time.sleep(1.5); print({msgspec.json.encode(WITHOUT).decode()!r})"
    assert TorchProbe(ProbeRequest(), (sys.executable, "-c", slow)).finish() == WITHOUT


def test_a_driver_that_hangs_is_not_taken_for_no_gpu(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr("subprocess.run", Mock(side_effect=subprocess.TimeoutExpired("nvidia-smi", 3)))
    assert_problem(graphics.gpu(graphics.find_cards(tmp_path), WITHOUT), "failure", "not checked")


def test_the_verdict_covers_only_what_was_checked() -> None:
    sound, unknown = Finding("disk", "ok", ""), Finding("data", "skipped", "")
    assert summary((sound,)).startswith("nothing is broken: ")
    assert summary((sound, unknown)).startswith("nothing is broken in what was checked")


# -- the user's files ---


@windows_lacks("file modes")
def test_a_readable_key_is_reported_and_made_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "identity.pem"
    assert computer.identity(path)[0].state == "skipped"
    Identity.create().save(path)
    assert computer.identity(path)[0].state == "ok"
    path.chmod(0o644)
    assert_problem(computer.identity(path)[0], "warning", "mode 644", "delete")
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert computer.identity(path)[0].state == "ok"
    path.chmod(0o777)
    monkeypatch.setattr("os.fchmod", lambda *_: None)
    assert_problem(computer.identity(path)[0], "warning", "permissions", "--home")


def test_a_damaged_or_unreadable_key_is_a_failure(tmp_path: Path) -> None:
    (tmp_path / "identity.pem").write_text("-----BEGIN PRIVATE KEY-----\nnonsense")
    assert_problem(computer.identity(tmp_path / "identity.pem")[0], "failure", "is damaged", "backup")
    (tmp_path / "folder").mkdir()
    assert_problem(computer.identity(tmp_path / "folder")[0], "failure", "cannot be read")


@pytest.mark.parametrize(
    ("text", "seen", "repair"),
    [
        ("name = ", "not valid TOML", "quotes"),
        ("[network]\nprot = 1", "prot", "did you mean `network.port`?"),
        ("[network]\nport = 25", "below 1024", "correct"),
    ],
)
def test_invalid_settings_fail_and_fall_back_to_the_defaults(
    text: str, seen: str, repair: str, tmp_path: Path
) -> None:
    path = tmp_path / "config.toml"
    assert computer.settings(path)[0].seen == "defaults"
    path.write_text(text)
    finding, config = computer.settings(path)
    assert_problem(finding, "failure", seen, repair)
    assert config.network == NetworkSettings()


# -- membership ------------------------------------------------------------------------------------


@pytest.fixture
def folder(home: Home) -> SwarmFolder:
    home.found()
    return home.folder


def test_a_certificate_is_judged_by_this_computers_clock(folder: SwarmFolder) -> None:
    def after(days: float) -> Finding:
        return computer.certificate(folder, None, lambda: wall_clock() + timedelta(days=days))

    assert after(0).state == "ok"
    assert_problem(after(28), "warning", "expires in", "online")
    assert_problem(after(40), "failure", "expired 10 days ago", "join again")
    assert_problem(after(-9), "failure", "8 days", "clock")


def test_a_revoked_or_foreign_certificate_is_a_failure(folder: SwarmFolder) -> None:
    here = folder.membership().member.peer
    assert computer.certificate(folder, here).state == "ok"
    other = computer.certificate(folder, Identity.create().peer)
    assert_problem(other, "failure", "another identity", "join again")
    folder.decide(lambda state: state.revoke(here))
    assert_problem(computer.certificate(folder, here), "failure", "was revoked", "founder")


def test_a_revocation_by_the_owners_is_a_failure(folder: SwarmFolder) -> None:
    here, owner = folder.membership().member.peer, Identity.create()
    rules = set_rules(folder)
    absent = replace(rules, founder=bytes(32), since=0, owners=(owner.peer,))
    folder.decide(lambda state: replace(state, succession=absent))
    folder.save_votes([sign_vote(owner, folder.swarm, Motion(VoteAction.REVOKE, here), rules.since)])
    assert_problem(computer.certificate(folder, here), "failure", "was revoked", "founder")


@pytest.mark.usefixtures("without_torch")
def test_a_damaged_swarm_fails_and_a_missing_one_is_skipped(home: Home) -> None:
    found = doctor.examine(doctor.Home(home.home))
    assert of(found, "swarm").state == "skipped"
    home.found()
    (home.folder.path / "membership").write_bytes(b"nonsense")
    assert_problem(of(doctor.examine(doctor.Home(home.home)), "swarm"), "failure", "membership", " ")


# -- network -----------------------------------------------------------------------------------------


def test_a_used_port_and_a_foreign_address_are_failures() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        number = taken.getsockname()[1]
        here = NetworkSettings(listen="127.0.0.1", port=number)
        assert_problem(network.port(here, 0, ""), "failure", "in use by another program", "[network]")
        assert network.port(NetworkSettings(), 0, f"127.0.0.1:{number}").state == "ok"
    assert network.port(here, 0, "").state == "ok"
    assert network.port(NetworkSettings(), 0, "").state == "ok"
    assert_problem(
        network.port(NetworkSettings(), 0, f"127.0.0.1:{number}"),
        "failure",
        "does not answer there",
        "firewall",
    )
    elsewhere = NetworkSettings(listen="203.0.113.77")
    assert_problem(network.port(elsewhere, 5000, ""), "failure", "listen on 203.0.113.77", "`listen`")


def test_a_missing_internet_route_is_a_warning() -> None:
    hosts = {socket.AF_INET: "192.168.1.5", socket.AF_INET6: "fd00::5"}
    seen = network.internet(lambda family: hosts[family]).seen
    assert all(term in seen for term in (*hosts.values(), "only"))
    assert_problem(network.internet(lambda _: ""), "warning", "no route", "online")


def test_only_a_full_tunnel_vpn_is_a_warning() -> None:
    here = (Interface("eth0", ("192.168.1.5",), ("192.168.1.0/24",)),)
    found = (
        network.Adapter("docker0", ("172.17.0.1",)),
        network.Adapter("eth0", ("192.168.1.5",)),
        network.Adapter("wg0", ("10.8.0.2",)),
    )
    through = network.networks(NetworkSettings(), here, found, out="10.8.0.2")
    assert_problem(through, "warning", "VPN wg0", "split tunnel")
    beside = network.networks(NetworkSettings(), here, found, out="192.168.1.5")
    assert beside.state == "ok"
    assert all(name in beside.seen for name in ("eth0 192.168.1.5", "docker0", "wg0"))
    assert network.networks(NetworkSettings(), (), (), out="").seen == "no local network"


@pytest.mark.parametrize(
    ("listen", "seen"),
    [
        ("", "eth0 10.0.0.2; eth1 10.0.1.2"),
        ("0.0.0.0", "eth0 10.0.0.2; eth1 10.0.1.2"),
        ("::", "eth0 10.0.0.2; eth1 10.0.1.2"),
        ("10.0.1.2", "eth1 10.0.1.2"),
    ],
)
def test_every_network_that_is_listened_on_is_searched(
    listen: str, seen: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = {
        name: [SimpleNamespace(family=socket.AF_INET, address=host, netmask="255.255.255.0")]
        for name, host in (("eth0", "10.0.0.2"), ("eth1", "10.0.1.2"))
    }
    monkeypatch.setattr("psutil.net_if_addrs", lambda: addresses)
    up = SimpleNamespace(isup=True, flags="up,multicast")
    monkeypatch.setattr("psutil.net_if_stats", lambda: dict.fromkeys(addresses, up))
    assert network.networks(NetworkSettings(listen), adapters=(), out="").seen == seen


def test_cgnat_addresses_are_detected_except_on_a_vpn() -> None:
    assert network.carrier([network.Adapter("wwan0", ("fe80::1", "100.70.1.2"))]) == "100.70.1.2"
    assert (
        network.carrier(
            [network.Adapter("tailscale0", ("100.70.1.2",)), network.Adapter("eth0", ("10.0.0.2",))]
        )
        == ""
    )


# -- the command -----------------------------------------------------------------------------------

DOCTOR = """
import sys
from p2ptrain.cli.main import main
from p2ptrain.daemon.doctor import gpu
gpu.PROBE_TIMEOUT_S = 60.0
try:
    main()
finally:
    assert "torch" not in sys.modules
"""


@pytest.mark.usefixtures("forked_trainers")
def test_local_checks_run_without_a_daemon_and_without_importing_torch(home: Home) -> None:
    home.found("--name", "test", task="digits")
    command = [sys.executable, "-c", DOCTOR, "--home", home.home, "doctor"]
    done = subprocess.run(command, capture_output=True, encoding="utf-8")
    assert done.returncode == 0, done.stdout + done.stderr
    lines_ = done.stdout.splitlines()
    assert all(line[0] in {*GLYPHS.values(), " "} for line in lines_[:-1])
    assert max(map(len, lines_)) <= 80 or os.sep in max(lines_, key=len)
    assert "daemon    not running" in done.stdout
    assert "data      1,437 examples" in done.stdout
    assert "digits, version 1" in done.stdout


@pytest.mark.usefixtures("without_torch")
def test_a_failure_sets_the_exit_code_and_shows_a_fix(home: Home) -> None:
    (home.home / "config.toml").write_text("[network]\nprot = 1")
    done = home.call("doctor")
    assert done.code == 1
    text = done.out.splitlines()
    at = next(number for number, line in enumerate(text) if line.startswith("✖ failure  config"))
    assert any("fix: did you mean `network.port`?" in line for line in text[at : at + 5])


@pytest.mark.usefixtures("without_torch")
def test_a_daemon_that_was_killed_is_reported(home: Home) -> None:
    home.found()
    endpoint = Endpoint(1, free_port(), "token", "0", "", "")
    home.control.write_bytes(msgspec.json.encode(endpoint))
    done = home.call("doctor", "--json")
    assert done.code == 1
    daemon = next(one for one in done.json["findings"] if one["name"] == "daemon")
    assert (daemon["state"], "start" in daemon["repair"]) == ("failure", True)


@pytest.mark.parametrize("width", [80, 120])
def test_lines_fit_the_terminal_and_commands_stay_whole(width: int) -> None:
    command = "`uv pip install --python /usr/bin/python3 --torch-backend auto torch`"
    finding = Finding("gpu", "failure", "an NVIDIA card, but this torch is for CPUs only", command)
    text = [click.unstyle(line) for line in format_finding(finding, width)]
    assert all(len(line) <= width for line in text)
    assert text[0].startswith("✖ failure  gpu")
    joined = " ".join(" ".join(text).split())
    assert command in joined


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("at 81.2.69.160:4001, 8.8.8.8.", "at 81.2.x.x:4001, 8.8.x.x."),
        ("at [2a00:1450:4001::5]:4001.", "at [2a00:1450:x]:4001."),
        ("192.168.1.5, fd00::2 and 127.0.0.1", "192.168.1.5, fd00::2 and 127.0.0.1"),
        ("Python 3.11.7, 12:30:45, driver 550.54.15", "Python 3.11.7, 12:30:45, driver 550.54.15"),
    ],
)
def test_public_addresses_are_redacted(text: str, shown: str) -> None:
    assert redact(text) == shown


@pytest.mark.usefixtures("without_torch")
def test_the_json_report_contains_no_secrets(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("USERPROFILE" if IS_WINDOWS else "HOME", str(home.home.parent))
    home.found()
    (home.home / "identity.pem").chmod(0o644)
    written = home.call("doctor", "--json")
    assert os.name != "posix" or "mode 644" in written.out
    assert written.json["schema"] == 1
    assert home.home.parent.name not in written.out
    assert f"~{os.sep}" in written.out
    pem = (home.home / "identity.pem").read_text().splitlines()[1]
    assert pem not in written.out
    assert "PRIVATE" not in written.out
