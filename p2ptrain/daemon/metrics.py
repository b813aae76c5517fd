"""The daemon's metrics in Prometheus text format.

A snapshot needs no client library or registry. Format:
https://prometheus.io/docs/instrumenting/exposition_formats/
"""

from collections.abc import Iterable, Iterator
from datetime import datetime

from p2ptrain.control.api import Point, Status
from p2ptrain.node.lifecycle import State

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels = dict[str, str]
Family = tuple[str, str, str, Iterable[tuple[Labels, float | None]]]
"""Name, type, help text and values. Unknown values are None."""

NONE: Labels = {}
UP, DOWN = {"direction": "up"}, {"direction": "down"}


def write(status: Status, point: Point | None) -> str:
    """Return all metrics. `point` is the newest point of the curve, if any."""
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
    yield "info", "gauge", "Version, node and swarm.", [({**about, "strategy": swarm.strategy}, 1)]
    started = datetime.fromisoformat(status.started_at).timestamp()
    yield "start_time_seconds", "gauge", "Unix time when the daemon started.", [(NONE, started)]
    states = [({"state": str(state)}, state == node.state) for state in State]
    yield "state", "gauge", "1 for the node's current state.", states
    rules = [({"reason": str(rule)}, 1)] if rule else []
    yield "held_back", "gauge", "1 for the rule that throttles or pauses training.", rules
    yield "steps_total", "counter", "Optimiser steps since the swarm was joined.", [(NONE, node.step)]
    yield "samples_total", "counter", "Examples trained on since joining.", [(NONE, node.samples)]
    held_out, test = {"split": "validation"}, {"split": "test"}
    yield "loss", "gauge", "Loss of the local weights.", [(held_out, node.loss), (test, node.test_loss)]
    accuracy = [(held_out, node.accuracy), (test, node.test_accuracy)]
    yield "accuracy_ratio", "gauge", "Share of correct predictions.", accuracy
    notes = [({"event": event}, count) for event, count in sorted(status.notes.items())]
    yield "notes_total", "counter", "Node events by kind.", notes


def _work(point: Point | None) -> Iterator[Family]:
    if point is not None:
        spent = [({"on": "compute"}, point.compute_s), ({"on": "exchange"}, point.exchange_s)]
        yield "work_seconds_total", "counter", "Time spent training and exchanging weights.", spent
        yield "rounds_total", "counter", "Times that peers' weights were merged.", [(NONE, point.rounds)]


def _network(status: Status) -> Iterator[Family]:
    peers, connected = status.node.peers, sum(one.connected for one in status.node.peers)
    moved = [(UP, status.bytes_sent), (DOWN, status.bytes_received)]
    yield "network_bytes_total", "counter", "Payload to and from peers.", moved
    yield "peers", "gauge", "Other known members.", [(NONE, len(peers))]
    yield "peers_connected", "gauge", "Connected members.", [(NONE, connected)]
    linked = [({"peer": one.peer[:8]}, one) for one in status.traffic if one.path]
    yield "peer_rtt_seconds", "gauge", "Round-trip time.", [(peer, one.rtt_s) for peer, one in linked]
    by_peer = [(peer | UP, one.bytes_sent) for peer, one in linked]
    by_peer += [(peer | DOWN, one.bytes_received) for peer, one in linked]
    yield "peer_bytes_total", "counter", "Payload by connected peer.", by_peer


def _computer(status: Status) -> Iterator[Family]:
    devices = [({"device": one.place}, one) for one in status.devices]
    yield "device_busy_ratio", "gauge", "Device utilisation.", [(at, one.busy) for at, one in devices]
    yield "device_memory_bytes", "gauge", "Memory in use.", [(at, one.memory_used) for at, one in devices]
    heat = [(at, one.temperature_c) for at, one in devices]
    yield "device_temperature_celsius", "gauge", "Device temperature.", heat
    yield "device_power_watts", "gauge", "Power draw.", [(at, one.power_w) for at, one in devices]
    if status.disk is not None:
        yield "disk_used_bytes", "gauge", "Disk space used by p2ptrain.", [(NONE, status.disk.used)]
        yield "disk_free_bytes", "gauge", "Free space on that disk.", [(NONE, status.disk.free)]


def _braces(labels: Labels) -> str:
    """Format labels, escaping them because some come from peers."""
    if not labels:
        return ""
    escapes = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
    return "{" + ",".join(f'{name}="{value.translate(escapes)}"' for name, value in labels.items()) + "}"
