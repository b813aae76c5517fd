"""The composition root: builds everything, starts it in order, and ends it in order."""

import asyncio
import contextlib
import os
import secrets
import signal
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial

from filelock import FileLock, Timeout
from msgspec.structs import replace

from p2ptrain import __version__
from p2ptrain.control.api import PauseCommand
from p2ptrain.daemon import runtime
from p2ptrain.daemon.commands import Commands
from p2ptrain.daemon.components import Parts
from p2ptrain.daemon.config import Config, for_others
from p2ptrain.daemon.control_server import ControlServer, Watching
from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.effect_handlers import Sharing
from p2ptrain.daemon.history import History, Presence
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.journal import Header, Journal, setup_of
from p2ptrain.daemon.logs import log_mistake, logger, nickname
from p2ptrain.daemon.network import SwarmNetwork
from p2ptrain.daemon.peer_book import PeerBook
from p2ptrain.daemon.reachability import given_addresses
from p2ptrain.daemon.recorder import Chronicle, Meter, Notes
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer, Senses
from p2ptrain.daemon.resources.sensors import ThisComputer
from p2ptrain.daemon.settings import Obeyed
from p2ptrain.daemon.status import Overview
from p2ptrain.daemon.swarms import SwarmFolder, Swarms, oldest_first
from p2ptrain.daemon.trainer import NoTrainer, Trainer, trainer_setup
from p2ptrain.net.blobs.chunks import clear_parts
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.channel.traffic import Rates
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.node.node import Node
from p2ptrain.protocol import inputs, limits
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact
from p2ptrain.protocol.signed_envelope import Codec, Sealer
from p2ptrain.protocol.types import BlobId, Ref, Seconds
from p2ptrain.strategy.contract import weighs_layers
from p2ptrain.trainer.process.messages import Setup

SPREAD_S: Seconds = 1.0
"""A new aim is passed on for so long before the daemon starts again; who missed it hears it then."""

SAVE_S: Seconds = 10.0
"""So long the last checkpoint may take."""


class AlreadyRunningError(ConfigError):
    """Another daemon works in this home."""


@contextlib.contextmanager
def only_one(home: Home) -> Iterator[None]:
    """Hold the home against a second daemon.

    Raises:
        AlreadyRunningError: there is one.
    """
    lock = FileLock(home.lock)
    try:
        lock.acquire(timeout=0)
    except Timeout:
        raise AlreadyRunningError(
            "p2ptrain is already running in this home", "`p2ptrain stop` ends it"
        ) from None
    try:
        yield
    finally:
        lock.release()


class Work(Enum):
    """What a daemon is there for."""

    TRAIN = auto()
    PAUSED = auto()
    SERVE = auto()
    """Introduce and relay, without a trainer."""


class Daemon:
    """One node of one swarm, at work.

    Args:
        config: the owner's settings.
        work: what it is there for.
        started_by: who started it, for `status`.
        trainer: who holds torch; by default a process that it starts.
        senses: what the owner's rules look at; by default this computer.

    has_new_aim: it ended so that another one can begin with the swarm's new aim.
    """

    def __init__(
        self,
        home: Home,
        folder: SwarmFolder,
        config: Config,
        work: Work,
        started_by: str = "terminal",
        trainer: Callable[[Setup, Callable[[Input], None], Callable[[str], None]], Trainer] = Trainer,
        senses: Senses | None = None,
    ) -> None:
        self._home = home
        self._folder = folder
        self._config = config
        self._work = work
        self._make_trainer = trainer
        self._senses = senses or ThisComputer(home.path)
        self._identity = Identity.load(home.identity)
        self._manifest = folder.manifest()
        self._notes = Notes()
        self._book = PeerBook(home.peers)
        self._background = Background()
        self._stopping = asyncio.Event()
        self._at_once = self.has_new_aim = False
        self._started_by = started_by
        self.name = self._config.name or nickname(self._identity.peer)

    # -- life --------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Work until stopped."""
        asyncio.get_running_loop().set_exception_handler(log_mistake)
        self._listen_to_signals()
        self._build()
        has_begun = False
        try:
            await self._open()
            await self._control.start()
            logger.info("started as %s in the swarm %s", self.name, self._manifest.name)
            self._driver.feed(inputs.Started(self._network.known(), self._held_blobs()))
            for peer in self._book.banned:
                self._driver.feed(inputs.Banned(peer))
            if self._work is Work.PAUSED:
                self._governor.pause(PauseCommand())
            self._governor.start()
            has_begun = True
            self._background.start(self._trainer.run())
            self._network.start()
            self._chronicle.start()
            self._background.start(self._end_when_lost())
            if (
                self._make_trainer is Trainer and self._work is not Work.SERVE
            ):  # a loop is its owner's to start
                self._background.start(self._end_for_new_aim())
            await self._stopping.wait()
        finally:
            await self._end(has_begun)

    async def _end_for_new_aim(self) -> None:
        while self._folder.manifest() == self._manifest:
            await self._network.state_changed()
        logger.info("the swarm has a new aim: starting again")
        await asyncio.sleep(SPREAD_S)
        if not self._stopping.is_set():
            self.stop(now=False)
            self.has_new_aim = True

    async def _end_when_lost(self) -> None:
        await self._control.lost()
        logger.warning("%s is gone: nobody could stop this daemon any more", self._home.control)
        self.stop(now=True)

    def _build(self) -> None:
        folder, network, peer = self._folder, self._config.network, self._identity.peer
        membership, record = folder.membership(), folder.count_boot()
        addresses = given_addresses(network, network.port or record.port)
        trains = self._work is not Work.SERVE
        name = self.name[: limits.NAME_CHARS_MAX]
        contact = Contact(membership.chain, addresses, name, __version__, trains)
        seed = secrets.randbits(62)
        setup = setup_of(self._manifest, peer, seed, contact)
        codec = Codec(setup.rules.messages)
        header = Header(membership.swarm, peer, record.manifest, seed, contact)
        caps, book = self._config.limits, self._book
        self._network = SwarmNetwork(network, caps, folder, self._identity, contact, codec, book)
        self._journal = Journal(folder.journal, header)
        meter = Meter(record.boots, self._journal)
        self._driver = Driver(
            Node(setup),
            Sealer(self._identity, membership.swarm, codec, record.boots),
            self._network.opener,
            meter,
            folder.blobs,
            self._network.contacts.remember,
            self._notes.take,
        )
        told = trainer_setup(self._manifest, self._config, folder)
        told = replace(told, costs=weighs_layers(setup.settings))
        self._trainer = self._make_trainer(told, self._driver.feed, logger.info) if trains else NoTrainer()
        self._driver.trainer = self._trainer
        self._network.attach(self._driver)
        self._sharing = Sharing(self._network.transport, folder.files, self._driver.offended)
        self._network.transport.blobs.lasting = folder.files
        if isinstance(self._trainer, Trainer):
            self._network.transport.blobs.missed = self._trainer.on_missed
            self._trainer.fetch = lambda wanted: self._background.start(self._sharing.fetch(wanted))
            self._trainer.describe_data = self._network.describe_data
        self._rates = Rates(self._network.transport.traffic)
        self._governor = ResourceEnforcer(
            self._rules(self._config),
            self._home.manners,
            self._senses,
            self._driver.feed,
            self._trainer,
            self._network.transport,
            lambda: self._driver.node.duties.are_over(runtime.now()),
            self._make_room,
        )
        self._serve_owner()
        self._chronicle = Chronicle(
            self._overview.node,
            self._network.transport,
            meter,
            Presence(record.boots),
            self._rates,
            self._watching,
            History(folder.path, logger.warning) if trains else None,
        )
        clear_parts(folder.blobs)

    def _make_room(self) -> None:
        """Delete what nobody needs, in all swarms of this home."""
        for folder in Swarms(self._home.swarms).all():
            folder.thin(rests=folder.path != self._folder.path)
        self._driver.feed(inputs.Crowded())

    def _serve_owner(self) -> None:
        parts = Parts(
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
            governor=self._governor,
            sharing=self._sharing,
        )
        self._notes.called = self._network.called
        self._overview = Overview(parts)
        self._watching = Watching(self._overview.status, self._folder.path)
        settings = Obeyed(self._home.config, self._config, self._obey)
        owner = Commands(parts, self._overview, self._watching, settings, self.stop)
        self._control = ControlServer(owner, self._home.control, parts.started_at, self._started_by)

    def _obey(self, config: Config) -> None:
        """Work by other settings from now on."""
        self._network.rename(config.name or nickname(self._identity.peer))
        self._governor.configure(self._rules(config))

    def _rules(self, config: Config) -> Config:
        """Return what the governor is to watch: who only helps others has rules for the line alone."""
        return for_others(config) if self._work is Work.SERVE else config

    async def _open(self) -> None:
        try:
            await self._network.listen()
        except P2PTrainError as error:  # no `ConfigError`: services try again, and the network may come yet
            hint = f"set `listen` or `port` under [network] in {self._home.config}"
            raise P2PTrainError(error.message, hint) from None

    async def _end(self, has_begun: bool) -> None:
        """Stop training, save, say goodbye: in this order."""
        self._network.stop()
        await self._governor.close()
        if has_begun and not self._at_once:
            self._driver.feed(inputs.Leaving())
            save_s = SAVE_S * (4 if self._manifest.reads_files else 1)  # a large net may be measuring
            if self._trainer.pid is not None and not await self._driver.saved(save_s):
                logger.warning("the last checkpoint could not be saved; the one before is kept")
            await self._trainer.quit()
        self._trainer.kill()
        await self._background.cancel()
        self._chronicle.close()
        await self._driver.close()
        await self._network.close()
        self._journal.close()
        self._watching.close()
        await self._control.close()
        logger.info("stopped")

    def _listen_to_signals(self) -> None:
        loop, hangup = asyncio.get_running_loop(), getattr(signal, "SIGHUP", None)
        with contextlib.suppress(NotImplementedError):  # Windows: `p2ptrain stop`
            for number in (signal.SIGINT, signal.SIGTERM):
                loop.add_signal_handler(number, self._on_signal)
            if hangup and signal.getsignal(hangup) is signal.SIG_DFL:  # `nohup` ignores it
                loop.add_signal_handler(hangup, partial(self.stop, now=False))  # comes twice

    def stop(self, *, now: bool) -> None:
        """Begin to end. `now`: without waiting for a checkpoint."""
        self._at_once, self.has_new_aim = now, False
        self._stopping.set()

    def _on_signal(self) -> None:
        if self._stopping.is_set():
            self._trainer.kill()
            os._exit(130)
        logger.info("saving, then ending; Ctrl+C again ends at once")
        self._stopping.set()

    # -- parts -------------------------------------------------------------------------------------

    def _held_blobs(self) -> tuple[BlobId, ...]:
        return tuple(BlobId(Ref(path.name)) for path in oldest_first(self._folder.blobs))
