"""Every metrics line is valid for Prometheus, whatever names users and peers choose."""

import re

from msgspec.structs import replace

from lab.tui.made import frames
from p2ptrain.control.api import DeviceView, DiskView, Manners
from p2ptrain.daemon.reporting.status import format_metrics

LABEL = r'[a-z_]+="(?:[^"\\\n]|\\\\|\\"|\\n)*"'
SAMPLE = re.compile(
    rf"(p2ptrain_[a-z0-9_]+)(?:\{{{LABEL}(?:,{LABEL})*\}})? (?:-?[0-9][0-9.e+-]*|nan|[+-]?inf)"
)

EVIL = 'x" 1\n# TYPE p2ptrain_evil gauge\np2ptrain_evil{a="\\'


def families(text: str) -> dict[str, list[str]]:
    """Return each metric's samples, which must directly follow its HELP and TYPE lines."""
    found: dict[str, list[str]] = {}
    assert text.endswith("\n")
    for line in text.removesuffix("\n").split("\n"):
        if line.startswith("# HELP "):
            name = line.split()[2]
            assert name not in found
            found[name] = []
        elif line.startswith("# TYPE "):
            _, _, typed, kind = line.split()
            assert (typed, found[name]) == (name, [])
            assert kind == ("counter" if name.endswith("_total") else "gauge")
        else:
            sample = SAMPLE.fullmatch(line)
            assert sample is not None, line
            assert sample[1] == name
            found[name].append(line.removeprefix(name))
    return found


def test_every_line_is_valid() -> None:
    *_, frame = frames(peers=3, names=(EVIL,))
    devices = (DeviceView("RTX 3060", "cuda:0", busy=0.5, memory_used=7, temperature_c=61.0),)
    status = replace(
        frame.status, name=EVIL, devices=devices, disk=DiskView(1, 2), manners=Manners(reason="battery")
    )
    found = families(format_metrics(status, frame.points[-1]))
    assert "p2ptrain_evil" not in found
    assert found["p2ptrain_held_back"] == ['{reason="battery"} 1']
    assert found["p2ptrain_device_busy_ratio"] == ['{device="cuda:0"} 0.5']
    assert found["p2ptrain_steps_total"] == [f" {status.node.step}"]
    assert sorted(sample[-1] for sample in found["p2ptrain_state"]) == ["0"] * 6 + ["1"]
    assert found["p2ptrain_peers_connected"] == [" 3"]
    assert len(found["p2ptrain_work_seconds_total"]) == 2


def test_unknown_values_are_omitted() -> None:
    status = next(frames(peers=0)).status
    status = replace(status, node=replace(status.node, loss=None, test_loss=None), devices=(), disk=None)
    found = families(format_metrics(status, None))
    assert "p2ptrain_loss" not in found
    assert not any("device" in name or "disk" in name or "seconds_total" in name for name in found)
    assert all(found.values())
