"""The composition root: builds the daemon's components, and starts and stops them in order."""

import asyncio
import contextlib
import math
import os
import secrets
from collections.abc import Callable
from enum import Enum, auto
from functools import partial

from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.control.api import PauseCommand
from p2ptrain.coordination.contract import weighs_layers
from p2ptrain.daemon import signals
from p2ptrain.daemon.control_server import ControlServer, DaemonCommands
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.kept import route
from p2ptrain.daemon.kept.outcome_exchange import OutcomeExchange
from p2ptrain.daemon.kept.result_exchange import ResultExchange
from p2ptrain.daemon.page.swarm_page import SwarmPage
from p2ptrain.daemon.peers.briefing import Briefing
from p2ptrain.daemon.peers.network import SwarmNetwork
from p2ptrain.daemon.peers.peer_registry import PeerRegistry
from p2ptrain.daemon.peers.reachability import given_addresses
from p2ptrain.daemon.peers.uplink import UplinkMeter, spare_the_line
from p2ptrain.daemon.public.credit import CreditService
from p2ptrain.daemon.reporting.highlights import Highlights
from p2ptrain.daemon.reporting.logs import log_loop_error, logger
from p2ptrain.daemon.reporting.progress import ProgressTracker
from p2ptrain.daemon.reporting.recorder import NoteLog, ProgressRecorder, TrainingMeter, WatchFeed
from p2ptrain.daemon.reporting.run_status.service import RunStatusService
from p2ptrain.daemon.reporting.status import Components, StatusReporter
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer, Sensors
from p2ptrain.daemon.resources.sensors.reader import SystemSensors
from p2ptrain.daemon.training import late_meeting
from p2ptrain.daemon.training.roles import RoleManager
from p2ptrain.daemon.training.shards import ShardService
from p2ptrain.daemon.training.shared_files import SharedFileFetcher
from p2ptrain.daemon.training.snapshot_download import SnapshotDownloads
from p2ptrain.daemon.training.summaries import SummaryExchange
from p2ptrain.daemon.training.trainer import HANGS_S, NoTrainer, TrainerProcess, trainer_setup
from p2ptrain.home import consent, snapshots, stages
from p2ptrain.home import damage as home_damage
from p2ptrain.home.config import Config, stays_awake, without_training_rules
from p2ptrain.home.history import MetricsWriter
from p2ptrain.home.home import Home
from p2ptrain.home.journal import Header, Journal
from p2ptrain.home.result import ResultFile
from p2ptrain.home.settings import LiveSettings
from p2ptrain.home.swarms import SwarmFolder, Swarms
from p2ptrain.migrations.run import trainer_arguments
from p2ptrain.net.blobs.chunks import clear_parts
from p2ptrain.net.channel.traffic import TransferRates
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity, nickname
from p2ptrain.node.lifecycle import State
from p2ptrain.node.node import Node
from p2ptrain.node.strategies import node_setup
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.effects import REOPENED, Effect
from p2ptrain.protocol.errors import P2PTrainError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from p2ptrain.protocol.types import PeerId, Seconds
from p2ptrain.system import durable
from p2ptrain.trainer.process.messages import Setup

ANNOUNCE_S: Seconds = 1.0
"""Time to pass on a new training goal before restarting. Peers that miss it receive it afterwards."""

SAVE_S: Seconds = 10.0
"""Timeout for the final checkpoint of a built-in data set's model, which is small."""

_SCRIPT_HAND_OVER_S: Seconds = 10.0
"""A script gives its daemon only twice this to stop."""


class StartMode(Enum):
    """The mode in which a daemon starts."""

    TRAIN = auto()
    PAUSED = auto()
    SERVE = auto()
    """Introduce and relay, without a trainer."""


class Daemon:
    """Runs one node of one swarm.

    Args:
        started_by: what started the daemon, as shown by `status`.
        trainer: builds the trainer; by default it is a child process.
        sensors: the sensors for the resource policy; by default they read this computer.
        objection: returns a reason not to begin training, or "".
        spare: see `TrainerProcess`.

    Attributes:
        has_new_goal: whether the daemon stopped in order to restart with the swarm's new goal.
    """

    def __init__(
        self,
        home: Home,
        folder: SwarmFolder,
        config: Config,
        mode: StartMode,
        started_by: str = "terminal",
        trainer: Callable[
            [Setup, Callable[[Input], None], Callable[[str], None]], TrainerProcess
        ] = TrainerProcess,
        sensors: Sensors | None = None,
        objection: Callable[[], str] = str,
        spare: asyncio.subprocess.Process | None = None,
    ) -> None:
        self._spare = spare
        self._objection = objection
        self._home = home
        self._folder = folder
        self._config = config
        self._mode = mode
        self._make_trainer = trainer
        self._sensors = sensors or SystemSensors(home.path)
        self._identity = Identity.load(home.identity)
        self._manifest = folder.manifest()
        self._stage = folder.stage()
        self._notes = NoteLog()
        self._book = PeerRegistry(home.peers)
        self._background = Background()
        self._stopping = asyncio.Event()
        self._skip_checkpoint = self.has_new_goal = False
        self._hand_over_s = _SCRIPT_HAND_OVER_S if self._manifest.is_attached else math.inf
        self._started_by = started_by
        self.name = self._config.name or nickname(self._identity.peer)

    async def run(self) -> None:
        """Run until stopped."""
        with signals.listening(self._on_signal, self._leave):
            await self.run_without_signals()

    async def run_without_signals(self) -> None:
        """Run until stopped, within a command that handles Ctrl+C by itself."""
        asyncio.get_running_loop().set_exception_handler(log_loop_error)
        self._folder.migrate(looks_again=True)
        damage = home_damage.find(self._folder)  # before anything replaces those files
        home_damage.discard_spoilt_weights(self._folder)
        stages.enter(self._folder)
        consent.assume_if_missing(self._folder)
        self._build()
        self._reporter.damage = damage
        has_started = False
        try:
            catalogue = snapshots.stored(self._folder) if self._manifest.has_history else b""
            self._driver.feed(inputs.Recalled(catalogue, self._result.stored.result.encode()))
            for peer in self._book.banned:  # before the first connection can arrive
                self._driver.feed(inputs.Banned(peer))
            await self._listen()
            self._page.listen(self._config)
            await self._control.start()
            home_damage.take_inventory(self._folder)
            logger.info("started as %s in the swarm %s", self.name, self._manifest.name)
            self._driver.feed(inputs.Started(self._network.known(), self._folder.held_blobs()))
            self._briefing.update()
            self._background.start(self._briefing.run())
            if self._mode is StartMode.PAUSED:
                self._enforcer.pause(PauseCommand())
            self._enforcer.start()
            has_started = True
            if self._summaries is not None:
                self._background.start(self._summaries.run())
            self._background.start(self._trainer.run())
            self._network.start()
            self._recorder.start()
            self._credit.start()
            self._background.start(self._highlights.run())
            self._background.start(self._progress.run())
            self._background.start(self._account.watch())
            self._background.start(self._account.listen())
            self._background.start(self._outcomes.run())
            self._background.start(self._page.run())
            self._background.start(self._shards.run())
            self._background.start(self._stop_when_lost())
            if self._mode is not StartMode.SERVE:
                self._background.start(self._watch_uplink())
            if self._mode is StartMode.SERVE:
                self._background.start(self._restart_on_new_goal())
            # Only the user can restart an attached loop.
            if self._make_trainer is TrainerProcess and self._mode is not StartMode.SERVE:
                self._background.start(self._restart_on_new_goal())
                if self._manifest.learns_from_all:
                    self._background.start(self._restart_for_newcomer())
                self._roles.start()
                self._background.start(self._roles.run())
            await self._stopping.wait()
        finally:
            await self._shut_down(has_started)

    async def _watch_uplink(self) -> None:
        transport = self._network.transport
        if self._manifest.strategy == "diloco":  # it throttles by itself
            await UplinkMeter(transport, self._partners, self._enforcer.set_uplink).run()
        else:
            await spare_the_line(transport, self._partners)

    def _partners(self) -> list[PeerId]:
        """Return the connected members that this node may send updates to, if it trains."""
        if self._roles.is_keeper or self._driver.node.state not in (State.STARTING, State.TRAINING):
            return []
        contacts = self._network.contacts
        connected = list(self._network.transport.connected)
        trainers = [peer for peer in connected if (one := contacts.of(peer)) and one.trains]
        return trainers or (connected if self._manifest.has_history else [])

    async def _restart_on_new_goal(self) -> None:
        changed = self._network.manager.changed
        follows_goal = (
            self._mode is not StartMode.SERVE or self._manifest.has_history
        )  # a leader must know it
        while self._folder.stage() == self._stage and not (follows_goal and self._is_goal_outdated()):
            await changed.wait()
            changed.clear()
            if self._current_objection():  # the next poll would leave time for an exchange
                self._enforcer.enforce()
        logger.info("the swarm has a new goal: restarting")
        await asyncio.sleep(ANNOUNCE_S)
        self._restart()

    async def _restart_for_newcomer(self) -> None:
        node = self._driver.node
        while not node.is_needed_again:  # the node has no events to wait for
            scores, peers = node.context.scores, node.ended_apart
            examples = {peer: scores.saved.table[peer].examples for peer in scores.others}
            is_longer = late_meeting.fit_to_largest(self._folder, self._manifest, examples)
            if is_longer or (peers and late_meeting.lengthen(self._folder, peers)):
                self._network.manager.reload()
            await asyncio.sleep(ANNOUNCE_S)
        logger.info("a member has come whose files the result lacks: training goes on")
        self._restart()

    def _restart(self) -> None:
        if not self._stopping.is_set():
            self.stop(now=False)
            self.has_new_goal = True

    def _is_goal_outdated(self) -> bool:
        """Return whether the manifest has changed in more than its name, which needs no restart."""
        return replace(self._folder.manifest(), name=self._manifest.name) != self._manifest

    async def _stop_when_lost(self) -> None:
        await self._control.lost()
        logger.warning("stopping: %s is gone, so this daemon can no longer be controlled", self._home.control)
        self.stop(now=True)

    def _build(self) -> None:
        folder, network, peer = self._folder, self._config.network, self._identity.peer
        membership, record = folder.membership(), folder.count_boot()
        addresses = given_addresses(network, network.port or record.port)
        trains = self._mode is not StartMode.SERVE
        name = self.name[: limits.NAME_CHARS_MAX]
        contact = Contact(
            membership.chain,
            addresses,
            name,
            __version__,
            trains,
            allows_public=consent.allows_public(folder),
        )
        seed = secrets.randbits(62)
        setup = node_setup(self._manifest, peer, seed, contact)
        codec = MessageCodec(setup.rules.messages, self._stage)
        header = Header(membership.swarm, peer, folder.stage_manifest(), seed, contact, self._stage)
        caps, book = self._config.limits, self._book
        self._network = SwarmNetwork(network, caps, folder, self._identity, contact, codec, book)
        self._journal = Journal(folder.journal, header)
        meter = TrainingMeter(record.boots)
        self._driver = Driver(
            Node(setup),
            Sealer(self._identity, membership.swarm, codec, record.boots),
            self._network.opener,
            folder.blobs,
            self._network.contacts.remember,
            self._notes.add,
        )
        self._driver.store_catalogue = partial(snapshots.store, folder)
        self._result = ResultFile(folder)
        context = self._driver.node.context
        self._driver.observers += (
            self._journal.record,
            meter.record,
            lambda *_: self._result.update(context.result),
        )
        options = trainer_setup(self._manifest, self._config, folder)
        options = replace(options, costs=weighs_layers(setup.settings))
        self._trainer = self._build_trainer(options)
        self._trainer.spare = self._spare
        if trains and (arguments := trainer_arguments(self._manifest, folder.files)):
            self._trainer.arguments = arguments
        self._driver.trainer = self._trainer
        self._network.attach(self._driver)
        self._credit = CreditService(
            folder,
            self._identity,
            self._network,
            self._driver,
            trains=trains,
            devices=lambda: self._enforcer.devices,
        )
        self._credit.enabled = self._config.credit
        self._credit.collects = self._make_trainer is not NoTrainer
        self._summaries: SummaryExchange | None = None
        if self._manifest.summaries:
            self._summaries = SummaryExchange(folder, self._identity, self._network, self._driver, book)
            self._driver.observers.append(self._wake_if_reopened)
        self._build_resources()
        self._build_roles()
        self._build_control(meter)
        self._recorder = ProgressRecorder(
            self._reporter.node,
            self._network.transport,
            meter,
            self._rates,
            self._watch_feed,
            MetricsWriter(folder.path, logger.warning) if trains else None,
        )
        clear_parts(folder.blobs)

    def _build_trainer(self, options: Setup) -> TrainerProcess:
        feed = self._network.keeper.feed
        if self._mode is not StartMode.SERVE:
            return self._make_trainer(options, feed, logger.info)
        if not self._manifest.has_history:
            return NoTrainer(options, feed, logger.info)
        from p2ptrain.daemon.training.server import ServerTrainer  # numpy would slow every daemon's start

        return ServerTrainer(self._folder.kept, options, feed, logger.info)

    def _wake_if_reopened(self, _at: Seconds, _event: Input, effects: list[Effect]) -> None:
        if REOPENED in effects:
            if self._driver.node.state is State.STARTING:  # it has no use for one that began after the end
                self._trainer.unload()
            self._trainer.wake()

    def _is_handing_over(self) -> bool:
        return self._driver.node.view(loop_time(), with_peers=False).is_handing_over

    def _build_resources(self) -> None:
        folder = self._folder
        self._shared_files = SharedFileFetcher(self._driver, folder.files)
        self._network.transport.blobs.lasting = folder.files
        self._network.transport.blobs.missed = self._trainer.on_missed
        self._trainer.fetch = lambda wanted: self._background.start(self._shared_files.fetch(wanted))
        self._shards = shards = ShardService(
            folder,
            self._network,
            self._driver,
            lambda: self._mode is StartMode.SERVE or self._roles.is_keeper,
        )
        shards.cap_bytes = int(self._config.limits.data)
        self._network.transport.add_routes(shards.routes())
        self._trainer.fetch_shard = lambda wanted: self._background.start(shards.fetch_for_trainer(wanted))
        self._trainer.on_hashed = self._network.transport.chunk_lists.remember
        self._trainer.describe_data = lambda data: self._network.announce(data=data)
        self._rates = TransferRates(self._network.transport.traffic)
        self._enforcer = ResourceEnforcer(
            self._enforced_config(self._config),
            self._home.manners,
            self._sensors,
            self._driver.feed,
            self._trainer,
            self._network.transport,
            lambda: self._roles.is_keeper or self._driver.node.trainer_lifetime.can_stop(loop_time()),
            self._make_room,
        )
        self._enforcer._is_handing_over = self._is_handing_over
        if self._mode is not StartMode.SERVE:
            self._enforcer._objection = self._current_objection
        self._enforcer.meters_traffic = self._manifest.has_history and self._mode is not StartMode.SERVE

    def _current_objection(self) -> str:
        """Return why this member may not train, or "". A later stage has another daemon."""
        if objection := self._network.manager.removal or self._objection():
            return objection
        self._objection = str
        state = self._network.manager.state
        if consent.has_audience_grown(self._folder, self._manifest, state):
            return consent.OBJECTION
        return ""

    def _build_roles(self) -> None:
        manifest, driver, trainer, enforcer = self._manifest, self._driver, self._trainer, self._enforcer
        self._roles: RoleManager = RoleManager(
            manifest, self._config, driver, trainer, self._network, enforcer, self._credit
        )
        self._highlights = Highlights(
            self._folder.path, manifest.name, driver.node, trainer, self._credit.own, lambda: enforcer.idle_s
        )
        self._highlights.notifies = self._config.notify

    def _make_room(self) -> None:
        """Delete dispensable files in every swarm of this home."""
        for folder in Swarms(self._home.swarms).all():
            folder.thin(inactive=folder.path != self._folder.path)
        self._shards.make_room()
        self._driver.feed(inputs.Crowded())

    def _build_control(self, meter: TrainingMeter) -> None:
        self._progress = ProgressTracker(self._folder.path, self._driver.node, self._trainer, self._stage)
        self._network.pace = lambda: self._progress.overview().pace
        if self._summaries is not None:
            self._progress.authors = self._summaries.count_authors
        parts = Components(
            home=self._home,
            folder=self._folder,
            here=self._identity.peer,
            started_at=wall_clock().isoformat(timespec="seconds"),
            started_by=self._started_by,
            network=self._network,
            driver=self._driver,
            trainer=self._trainer,
            notes=self._notes,
            rates=self._rates,
            book=self._book,
            enforcer=self._enforcer,
            shared_files=self._shared_files,
            shards=self._shards,
            credit=self._credit,
            roles=self._roles,
            highlights=self._highlights,
            progress=self._progress,
        )
        self._briefing = Briefing(self._network, self._driver.feed)
        self._account = RunStatusService(parts, self._briefing.trusted, lambda: meter.exchanges)
        self._outcomes = OutcomeExchange(parts, self._result, self._background)
        self._page = SwarmPage(parts, self._identity)
        self._page.configure(self._config)
        self._notes.name_of = self._network.name_of
        self._reporter = StatusReporter(parts)
        self._reporter.result_file = self._result
        self._reporter.summaries = self._summaries
        self._watch_feed = WatchFeed(self._reporter.status, self._folder.path)
        settings = LiveSettings(self._home.config, self._config, self._apply_config)
        commands = DaemonCommands(parts, self._reporter, self._watch_feed, settings, self.stop, self._page)
        commands.downloads = SnapshotDownloads(self._folder, self._network.transport, self._background)
        commands.results = ResultExchange(
            parts, self._result, self._background, self._briefing.trusted, self._outcomes
        )
        commands.results.summaries = self._summaries
        answer = route.answering(
            self._folder.stage(), self._network.keeper.answer, self._outcomes.answer, commands.results.answer
        )
        self._network.transport.add_routes([route.MODEL.route(answer)])
        self._control = ControlServer(commands, self._home.control, parts.started_at, self._started_by)

    def _apply_config(self, config: Config) -> None:
        self._network.announce(name=config.name or nickname(self._identity.peer))
        self._credit.enabled = config.credit
        self._page.configure(config)
        self._shards.cap_bytes = int(config.limits.data)
        self._enforcer.configure(self._enforced_config(config))
        self._roles.configure(config)
        self._highlights.configure(notifies=config.notify)

    def _enforced_config(self, config: Config) -> Config:
        """Return the settings to enforce. A server only has network rules."""
        if self._mode is StartMode.SERVE:
            return without_training_rules(config)
        return replace(config, when=replace(config.when, keep_awake=stays_awake(config, self._manifest)))

    async def _listen(self) -> None:
        try:
            await self._network.listen()
        except P2PTrainError as error:  # not a ConfigError, so a service retries until the network is up
            hint = f"set `listen` or `port` under [network] in {self._home.config}"
            raise P2PTrainError(error.message, hint) from None

    async def _shut_down(self, has_started: bool) -> None:
        """Stop training, save, and then disconnect."""
        if has_started:
            await self._credit.close()
            if not (self._skip_checkpoint or self.has_new_goal):
                summaries = [self._summaries.hand_over()] if self._summaries else []
                await asyncio.gather(self._outcomes.hand_over(), *summaries)
        self._network.stop()
        await self._enforcer.close()
        if has_started and not self._skip_checkpoint:
            self._driver.feed(inputs.Leaving())
            self._trainer.interrupt()
            await self._hand_over()
            await self._wait_until_saved()
            await self._trainer.quit()
        self._trainer.kill()
        await self._background.cancel()
        await self._page.close()
        self._recorder.close()
        await self._driver.close()
        await self._network.close()
        self._journal.close()
        self._watch_feed.close()
        with contextlib.suppress(OSError):  # the next start tries again
            stages.enter(self._folder)
        if has_started:
            home_damage.take_inventory(self._folder)
        await self._control.close()
        logger.info("stopped")

    async def _hand_over(self) -> None:
        """Wait while the node sends work that only it has. If that fails, leave a mark for `stop`."""
        began = loop_time()
        while self._is_handing_over():
            if self._skip_checkpoint or self.has_new_goal or loop_time() >= began + self._hand_over_s:
                self._driver.feed(inputs.Leaving())
            await asyncio.sleep(0.1)
        if self._driver.node.context.shared_state.is_stranded:
            with contextlib.suppress(OSError):
                durable.mark(self._home.unsent)

    async def _wait_until_saved(self) -> None:
        """Wait for the final checkpoint. If there is none, leave the cause for `p2ptrain stop`."""
        save_s = HANGS_S if self._manifest.reads_files else SAVE_S
        if self._trainer.pid is None or await self._driver.saved(save_s):
            return
        cause = self._driver.save_failure or f"the trainer did not answer within {save_s:.0f} s"
        logger.warning("the last checkpoint could not be saved (%s); the one before is kept", cause)
        with contextlib.suppress(OSError):
            self._home.unsaved.write_text(cause, encoding="utf-8")

    def _leave(self, hand_over_s: Seconds) -> None:
        logger.info("the terminal or the login is ending: saving before exit")
        self._hand_over_s = min(self._hand_over_s, hand_over_s)
        self.stop(now=False)

    def stop(self, *, now: bool) -> None:
        """Request a shutdown. With `now`, skip the final checkpoint."""
        self._skip_checkpoint, self.has_new_goal = now, False
        self._stopping.set()

    def _on_signal(self) -> None:
        if self._stopping.is_set() and not self.has_new_goal:
            self._trainer.kill()
            os._exit(130)
        logger.info("saving before exit; press Ctrl+C again to quit immediately")
        self.stop(now=False)
