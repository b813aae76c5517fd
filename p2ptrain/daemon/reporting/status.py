"""Builds the status of a running daemon from its components, and formats it as Prometheus metrics.

A snapshot needs no client library or registry. The format is described at
https://prometheus.io/docs/instrumenting/exposition_formats/
"""

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.control.api import SCHEMA, Account, Finding, OtherVersion, PeerTraffic, Point, Status, SwarmView
from p2ptrain.control.build import build
from p2ptrain.control.run import Member
from p2ptrain.coordination.pacing import TogetherView
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.peers.versions import version_troubles
from p2ptrain.daemon.public.credit import CreditService
from p2ptrain.daemon.reporting.highlights import Highlights
from p2ptrain.daemon.reporting.progress import ProgressTracker
from p2ptrain.daemon.reporting.recorder import NoteLog
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer
from p2ptrain.daemon.training.roles import RoleManager
from p2ptrain.daemon.training.shards import ShardService
from p2ptrain.daemon.training.shared_files import SharedFileFetcher
from p2ptrain.daemon.training.summaries import SummaryExchange
from p2ptrain.daemon.training.trainer import TrainerProcess
from p2ptrain.display import roster as display_roster
from p2ptrain.display.names import with_names
from p2ptrain.home.history import read
from p2ptrain.home.home import Home
from p2ptrain.home.result import ResultFile
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.channel.traffic import TransferRates
from p2ptrain.net.event_loop import loop_time
from p2ptrain.node.lifecycle import NodeView, PeerView, State
from p2ptrain.protocol.messages import MISMATCHES
from p2ptrain.protocol.types import PeerId, peer_text, plural
from p2ptrain.trainer import data_record, score_file

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels = dict[str, str]
Family = tuple[str, str, str, Iterable[tuple[Labels, float | None]]]
"""Name, type, help text and values. Unknown values are None."""

NONE: Labels = {}
UP, DOWN = {"direction": "up"}, {"direction": "down"}


@dataclass(frozen=True)
class Components:
    """The components that commands and the status need.

    Attributes:
        here: this node's id.
        started_at: in UTC, as ISO 8601.
        started_by: see `Status`.
    """

    home: Home
    folder: SwarmFolder
    here: PeerId
    started_at: str
    started_by: str
    network: SwarmNetwork
    driver: Driver
    trainer: TrainerProcess
    notes: NoteLog
    rates: TransferRates
    book: PeerRegistry
    enforcer: ResourceEnforcer
    shared_files: SharedFileFetcher
    credit: CreditService
    roles: RoleManager
    highlights: Highlights
    progress: ProgressTracker
    shards: ShardService


class StatusReporter:
    """Builds a `Status` from a daemon's components. Uptime counts from construction."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._started = loop_time()
        self._build = build()
        self.result_file: ResultFile | None = None
        self.summaries: SummaryExchange | None = None
        self.damage: list[Finding] = []
        self._manifest = parts.folder.manifest()
        self._last_point = next(reversed(read(parts.folder.path, or_empty=True)), None)

    def status(self) -> Status:
        parts, network, total = self._parts, self._parts.network, self._parts.network.transport.traffic.total
        node, progress = self.node(), parts.progress.view()
        exchanges = parts.driver.node.warnings()
        warnings = parts.trainer.warning, self._other_data(node), *exchanges, parts.highlights.warning
        warnings += (parts.shards.warning, parts.trainer.data_warning, *parts.trainer.slowed)
        warnings += tuple(self.summaries.warnings() if self.summaries else ())
        warnings = (*(f"{one.seen}; {one.repair}" for one in self.troubles()), *warnings)
        card = score_file.card_of(parts.folder.checkpoint, parts.driver.node.context.result.tested_weights)
        return Status(
            schema=SCHEMA,
            version=__version__,
            pid=os.getpid(),
            trainer_pid=parts.trainer.pid,
            home=str(parts.home.path),
            peer=peer_text(parts.here),
            name=network.name,
            started_at=parts.started_at,
            uptime_s=loop_time() - self._started,
            addresses=network.addresses,
            swarm=self._swarm(),
            node=self._if_left_out(node),
            is_failing=node.state == State.RECOVERING,
            bytes_sent=total.up,
            bytes_received=total.down,
            traffic=self._traffic(),
            notes=dict(parts.notes.counts),
            log=str(parts.home.log),
            lan=network.discovery.state,
            outside=network.nat.summary,
            router=network.nat.router,
            started_by=parts.started_by,
            manners=parts.enforcer.manners,
            devices=parts.enforcer.devices,
            line=parts.enforcer.line,
            disk=parts.enforcer.disk,
            asking=len(network.join_requests.requests().requests),
            listens=network.listens,
            warnings=tuple(self._named(one) for one in warnings if one),
            role=parts.roles.view,
            milestones=parts.highlights.milestones,
            away=parts.highlights.away,
            credit=parts.credit.own(),
            progress=progress,
            sample=parts.progress.sample,
            contribution=parts.progress.contribution(),
            is_stalled=self._is_stalled(node),
            build=self._build,
            account=self._account(),
            result=self.result_file.view(parts.driver.node.work) if self.result_file else None,
            scorecard=card,
            caveats=data_record.caveats(parts.folder.checkpoint, card),
            other_versions=self._other_versions(),
            overview=parts.progress.overview(progress),
        )

    def _other_versions(self) -> tuple[OtherVersion, ...]:
        account = self._parts.progress.account
        return self._parts.network.versions.members(account.members if account else ())

    def _account(self) -> Account | None:
        """Return the account with the user's aliases, which stay on this computer."""
        account = self._parts.progress.account
        aliases = self._parts.book.aliases
        if account is None or not aliases:
            return account
        members = tuple(replace(one, name=aliases.get(one.peer) or one.name) for one in account.members)
        return replace(account, members=members)

    def troubles(self) -> list[Finding]:
        """Return what is wrong with this computer or its connections, for `status` and `doctor` alike."""
        parts = self._parts
        versions = version_troubles(self._other_versions())
        found = [*versions, *parts.network.troubles(), parts.trainer.watchdog.trouble, *self.damage]
        rule = parts.enforcer.manners
        if rule.reason == "disk_full" and parts.driver.node.state == State.SERVING:  # a server does not pause
            seen = "this server cannot store the swarm's work"
            found.append(Finding("storage", "failure", seen, rule.sentence))
        return [one for one in found if one is not None]

    def training_troubles(self) -> list[Finding]:
        """Return the warnings of `status` about this member's work, for `doctor`."""
        parts = self._parts
        is_faulty = bool(parts.driver.node.view(loop_time(), with_peers=False).gpu_fault)
        found = []
        for warning in (*parts.driver.node.warnings(), *parts.trainer.slowed):
            seen, _, repair = self._named(warning).partition("; ")
            found.append(Finding("training", "failure" if is_faulty else "warning", seen, repair))
        return found

    def _is_stalled(self, node: NodeView) -> bool:
        should_train = node.state == State.TRAINING and self._parts.driver.node.roles.assignment.trains
        return should_train and bool(self._parts.trainer.stall or node.gpu_fault)

    def _has_other_data(self, peer: PeerView) -> bool:
        own, theirs = (data.partition(":")[0] for data in (self._parts.network.data, peer.data))
        return bool(own and theirs) and own != theirs

    def _other_data(self, node: NodeView) -> str:
        others = [one for one in node.peers if one.data and self._has_other_data(one)]
        if not others:
            return ""
        first, own = others[0], self._parts.network.data
        return (
            f"the data of {plural(len(others), 'member')} differ: here {own}; {first.name} has {first.data}"
        )

    def _swarm(self) -> SwarmView:
        manifest, membership = self._manifest, self._parts.network.membership
        return SwarmView(
            id=membership.swarm.hex(),
            name=self._parts.network.swarm_name,
            task=manifest.task,
            strategy=manifest.strategy,
            slot=membership.member.slot,
            parts=manifest.parts,
            codec=manifest.codec,
            issuer=self._parts.network.manager.admission is not None,
            certificate_expires=membership.member.expires.isoformat(),
            best_by=manifest.best_by,
            examples=manifest.traits.examples,
        )

    def node(self, *, with_peers: bool = True) -> NodeView:
        """Return the node's view, with the daemon's problems and the user's aliases filled in."""
        driver = self._parts.driver
        node = self._with_role(driver.node.view(loop_time(), with_peers=with_peers))
        problem = driver.error_warning or driver.hang_warning or self._parts.network.refusal_warning
        problem = problem or self._parts.shared_files.waiting
        if self._last_point is not None and not node.step:
            node = _with_saved_progress(node, self._last_point)
        if problem and node.state in (State.STARTING, State.TRAINING, State.SERVING):
            node = replace(node, reason=problem, partners=None)
        elif (busy := self._parts.trainer.activity) and node.state in (State.STARTING, State.RECOVERING):
            node = replace(node, reason=busy)
        elif busy and node.state == State.TRAINING:
            node = replace(node, activity="; ".join(filter(None, (node.activity, busy))))
        is_cut_off = node.peers and not any(one.connected for one in node.peers)
        if node.partners is not None and self._parts.network.is_offline:
            node = replace(node, reason="alone: this computer has no network; check cable or Wi-Fi")
        elif node.partners == 0 and is_cut_off:
            node = replace(node, reason="alone: no other member can be reached; see `p2ptrain peers`")
        if self._is_stalled(node) and not problem:
            node = replace(
                node, reason=node.gpu_fault or self._parts.trainer.stall, partners=None, activity=""
            )
        account = self._parts.progress.account
        roster = {one.peer: one for one in account.members} if account and node.peers else {}
        aliases = self._parts.book.aliases
        return replace(
            node,
            reason=self._named(node.reason),
            activity=self._named(node.activity),
            peers=tuple(self._peer(one, roster.get(one.peer), aliases.get(one.peer)) for one in node.peers),
        )

    def _if_left_out(self, node: NodeView) -> NodeView:
        """A member that waits for the founder's task says so when the others have ended the run."""
        context, trainer = self._parts.driver.node.context, self._parts.trainer
        if node.state != State.RECOVERING or trainer.failure not in MISMATCHES or trainer.is_loading:
            return node
        ended = [context.has_finished(one) for one in context.available_peers() if context.reports.of(one)]
        if not (ended and all(ended)):
            return node
        reason = f"the run has ended without this computer: {node.reason}"
        return replace(node, state=str(State.FINISHED), reason=reason, until="")

    def _named(self, text: str) -> str:
        return with_names(text, self._parts.network.name_of)

    def _with_role(self, node: NodeView) -> NodeView:
        """Adjust the node's view to its role.

        A trainer that is absent because of the role is not a failure.
        """
        if self._parts.roles.is_keeper and node.state in (State.STARTING, State.RECOVERING):
            return replace(node, state=str(State.SERVING), reason="helping without training", until="")
        if node.state == State.RECOVERING and self._parts.trainer.was_unloaded:
            return replace(node, state=str(State.STARTING), reason="reloading the trainer", until="")
        if self._parts.driver.node.roles.role == "evaluator":
            return replace(node, together=TogetherView())
        return node

    def _peer(self, peer: PeerView, member: Member | None, alias: str | None) -> PeerView:
        if peer.trouble:
            peer = replace(peer, trouble=self._named(peer.trouble))
        state = display_roster.state_of(member) if member else None
        # Without a trainer it sends no report.
        if state and (state.word == display_roster.FAILING or (state.word == "paused" and peer.step is None)):
            peer = replace(peer, paused=True, trouble=peer.trouble or state.reason)
        if peer.connected and not peer.trouble and self._has_other_data(peer):
            peer = replace(peer, trouble=f"its data differ: {peer.data}")
        return replace(peer, name=alias) if alias else peer

    def _traffic(self) -> tuple[PeerTraffic, ...]:
        parts, transport, shown = self._parts, self._parts.network.transport, []
        parts.rates.sample(loop_time())
        paths = transport.weight_paths()
        for peer in parts.driver.node.members:
            if peer != parts.here:
                traffic, (up, down) = transport.traffic.of(peer), parts.rates.of(peer)
                counts = traffic.up, traffic.down, up, down, transport.rtt_s(peer)
                shown.append(PeerTraffic(peer_text(peer), str(paths.get(peer, "")), *counts))
        return tuple(shown)


def _with_saved_progress(node: NodeView, last: Point) -> NodeView:
    """Show the previous run's progress until the trainer reports, which it does not do while paused."""
    known = {"step": last.step, "saved_step": last.step, "samples": last.samples}
    measured = {"loss": last.loss, "accuracy": last.accuracy, "measured_step": last.measured_step}
    return replace(node, **known, **measured)


# -- metrics -----------------------------------------------------------------------------------------


def format_metrics(status: Status, point: Point | None) -> str:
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
