"""The daemon's numbers for Prometheus, in its text format.

Written by hand: a snapshot is all there is to write, and a client library would bring a registry of its own
(https://prometheus.io/docs/instrumenting/exposition_formats/).
"""

from collections.abc import Iterable, Iterator
from datetime import datetime

from p2ptrain.control.api import Point, Status
from p2ptrain.node.lifecycle import State

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels = dict[str, str]
Family = tuple[str, str, str, Iterable[tuple[Labels, float | None]]]
"""Name, type, what it is, and the values; None: not known."""

NONE: Labels = {}
UP, DOWN = {"direction": "up"}, {"direction": "down"}


def write(status: Status, point: Point | None) -> str:
    """Return all metrics; `point`: the newest of the curve, if there is one."""
    lines = []
    for name, kind, help_, values in (*_node(status), *_work(point), *_network(status), *_computer(status)):
        known = [(_braces(labels), float(value)) for labels, value in values if value is not None]
        if known:
            lines += [f"# HELP p2ptrain_{name} {help_}", f"# TYPE p2ptrain_{name} {kind}"]
            lines += [f"p2ptrain_{name}{labels} {value!r}".removesuffix(".0") for labels, value in known]
    return "\n".join(lines) + "\n"


def _node(status: Status) -> Iterator[Family]:
    node, swarm, rule = status.node, status.swarm, status.manners.reason
    about = {"version": status.version, "name": status.name, "swarm": swarm.name, "task": swarm.task}
    yield "info", "gauge", "What runs.", [({**about, "strategy": swarm.strategy}, 1)]
    began = datetime.fromisoformat(status.started_at).timestamp()
    yield "start_time_seconds", "gauge", "When the daemon began, since 1970.", [(NONE, began)]
    states = [({"state": str(state)}, state == node.state) for state in State]
    yield "state", "gauge", "1 for what the node is doing.", states
    yield (
        "held_back",
        "gauge",
        "1 for the rule that lowers or stops the work.",
        [({"reason": rule}, 1)] if rule else [],
    )
    yield "steps_total", "counter", "Optimiser steps since the swarm was joined.", [(NONE, node.step)]
    yield "samples_total", "counter", "Examples trained on since then.", [(NONE, node.samples)]
    held_out, test = {"split": "validation"}, {"split": "test"}
    yield "loss", "gauge", "Of the own weights.", [(held_out, node.loss), (test, node.test_loss)]
    right = [(held_out, node.accuracy), (test, node.test_accuracy)]
    yield "accuracy_ratio", "gauge", "Share of right answers.", right
    notes = [({"event": event}, count) for event, count in sorted(status.notes.items())]
    yield "notes_total", "counter", "What the node noted, by kind.", notes


def _work(point: Point | None) -> Iterator[Family]:
    if point is not None:
        spent = [({"on": "compute"}, point.compute_s), ({"on": "exchange"}, point.exchange_s)]
        yield "work_seconds_total", "counter", "Time spent on training, and on others' weights.", spent
        yield "rounds_total", "counter", "Times that others' weights were taken in.", [(NONE, point.rounds)]


def _network(status: Status) -> Iterator[Family]:
    peers, connected = status.node.peers, sum(one.connected for one in status.node.peers)
    moved = [(UP, status.bytes_sent), (DOWN, status.bytes_received)]
    yield "network_bytes_total", "counter", "Payload to and from peers.", moved
    yield "peers", "gauge", "Other members that are known.", [(NONE, len(peers))]
    yield (
        "peers_connected",
        "gauge",
        "Those that are connected.",
        [(NONE, connected)],
    )
    near = [({"peer": one.peer[:8]}, one) for one in status.traffic if one.path]
    yield "peer_rtt_seconds", "gauge", "There and back.", [(who, one.rtt_s) for who, one in near]
    by_peer = [(who | UP, one.bytes_sent) for who, one in near]
    by_peer += [(who | DOWN, one.bytes_received) for who, one in near]
    yield "peer_bytes_total", "counter", "Payload by connected peer.", by_peer


def _computer(status: Status) -> Iterator[Family]:
    devices = [({"device": one.place}, one) for one in status.devices]
    yield "device_busy_ratio", "gauge", "Share of the time at work.", [(at, one.busy) for at, one in devices]
    yield "device_memory_bytes", "gauge", "Memory in use.", [(at, one.memory_used) for at, one in devices]
    heat = [(at, one.temperature_c) for at, one in devices]
    yield "device_temperature_celsius", "gauge", "How hot it is.", heat
    yield "device_power_watts", "gauge", "What it draws.", [(at, one.power_w) for at, one in devices]
    if status.disk is not None:
        yield "disk_used_bytes", "gauge", "What p2ptrain keeps.", [(NONE, status.disk.used)]
        yield "disk_free_bytes", "gauge", "Room left on that disk.", [(NONE, status.disk.free)]


def _braces(labels: Labels) -> str:
    """Write labels; some are others' words."""
    if not labels:
        return ""
    signs = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
    return "{" + ",".join(f'{name}="{value.translate(signs)}"' for name, value in labels.items()) + "}"
