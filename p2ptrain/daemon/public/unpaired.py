"""A server before it has a swarm: it waits for the founder that holds its code, and saves the handover."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NoReturn, cast

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from p2ptrain.control import api
from p2ptrain.daemon.control_server import ControlServer, DaemonCommands
from p2ptrain.daemon.peers.reachability import is_only_here, is_public_address, own_addresses
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home import settings
from p2ptrain.home.config import Config, checked, get, load_config
from p2ptrain.home.home import Home, modules_of, untrusted_module_error
from p2ptrain.home.swarms import SwarmFolder, Swarms, new_seed, own_identity
from p2ptrain.migrations.manifest import read_manifest
from p2ptrain.net.addresses import Address
from p2ptrain.net.admission.join import check_welcome
from p2ptrain.net.admission.server_pairing import (
    DEFAULT_PORT,
    Capacity,
    Handover,
    PairingCode,
    PairingServer,
    ServerDetails,
)
from p2ptrain.net.event_loop import cancel_all
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import read_private
from p2ptrain.node import strategies
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import SwarmId, clean
from p2ptrain.system import durable

UNPAIRED_FILE, PAIRED_FILE = "unpaired", "paired"
"""The first is in the home, and the second in the folder of the swarm that the founder handed over."""

WAITING = "this server is waiting for its founder"


class ServerOptions(Struct, frozen=True):
    """What `bootstrap --pair` was given. They are saved, so that a restart needs no options.

    Attributes:
        key: the public key that the code derives.
        code: None once it has been used.
        network, page: overrides for these tables of the settings.
        trusted: the local modules that the swarm may name.
    """

    key: bytes
    code: PairingCode | None
    network: dict[str, Any]
    page: dict[str, Any]
    trusted: tuple[str, ...] = ()

    def config(self, home: Home) -> Config:
        """Return the settings to wait with. The founder cannot guess a port that was picked at random."""
        config = with_overrides(load_config(home.config), self.network, self.page)
        return replace(config, network=replace(config.network, port=config.network.port or DEFAULT_PORT))


def with_overrides(config: Config, network: dict[str, Any], page: dict[str, Any]) -> Config:
    """Apply a server's options to the settings. Raises ConfigError if the result is invalid."""
    try:
        listening = msgspec.convert(asdict(config.network) | network, type(config.network))
        serving = msgspec.convert(asdict(config.page) | page, type(config.page))
        return checked(replace(config, network=listening, page=serving))
    except ValueError as error:
        raise ConfigError(f"invalid setting: {error}", "see `p2ptrain bootstrap --help`") from None


def unpaired_options(home: Home) -> ServerOptions | None:
    """Return the options of a pairing that has not happened yet."""
    return _read(home.path / UNPAIRED_FILE)


def save_unpaired(home: Home, options: ServerOptions | None) -> None:
    """Save the options with their secret code, or delete them if None."""
    if options is None:
        (home.path / UNPAIRED_FILE).unlink(missing_ok=True)
    else:
        durable.write(home.path / UNPAIRED_FILE, msgspec.msgpack.encode(options))


def paired_options(folder: SwarmFolder) -> ServerOptions | None:
    return _read(folder.path / PAIRED_FILE)


def paired_swarm(home: Home, key: bytes | None) -> SwarmFolder | None:
    """Return the swarm that was handed over for a code's key or, without a key, the newest such swarm."""
    found = [
        folder
        for folder in Swarms(home.swarms).all()
        if (options := paired_options(folder)) and key in (None, options.key)
    ]
    return max(found, key=lambda folder: folder.record().joined_at, default=None)


def capacity_of(home: Home) -> Capacity:
    config = load_config(home.config)
    written = [one.name for one in settings.show(home.config).settings if one.origin != "default"]
    fitted = ("limits.relay", "limits.relay_per_day", "limits.data")
    chosen = {name: int(get(config, name)) for name in fitted if name in written}
    free = shutil.disk_usage(home.path).free
    return Capacity(int(config.limits.per_month), int(min(free, config.limits.disk or free)), chosen)


def _read(path: Path) -> ServerOptions | None:
    try:
        return msgspec.msgpack.decode(read_private(path), type=ServerOptions)
    except FileNotFoundError:
        return None
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        raise ConfigError(f"{path} is damaged", "delete it, and run `p2ptrain bootstrap --pair`") from None


class _WaitingCommands:
    """Lets `stop` work and the other commands say what is going on, although there is no node yet."""

    def __init__(self) -> None:
        self.interrupted = asyncio.Event()
        self.stops = False

    def stop(self, _: object) -> api.Done:
        self.stops = True
        self.interrupted.set()
        return api.Done("stopping")

    def reload(self) -> api.Done:
        self.interrupted.set()
        return api.Done(WAITING)

    async def watch(self, _: float) -> AsyncIterator[object]:
        for frame in tuple[object]():
            yield frame

    def __getattr__(self, _: str) -> NoReturn:
        raise P2PTrainError(WAITING, "`p2ptrain bootstrap --pair -d` prints the command to run at home")


async def wait_for_founder(home: Home, started_by: str) -> SwarmFolder | None:
    """Wait with the saved options and return the founder's swarm, or None if the user stops it first.

    Raises:
        P2PTrainError: the settings are invalid, or the port is unavailable.
    """
    commands, started_at = _WaitingCommands(), wall_clock().isoformat(timespec="seconds")
    control = ControlServer(cast("DaemonCommands", commands), home.control, started_at, started_by)
    await control.start()
    try:
        while not commands.stops and (options := unpaired_options(home)):
            commands.interrupted.clear()
            if not paired_swarm(home, options.key):  # it is if the last run was cut short
                await _listen(home, options, commands.interrupted, control)
            if folder := paired_swarm(home, options.key):
                return None if commands.stops else folder
        return None
    finally:
        await control.close()


async def _listen(
    home: Home, options: ServerOptions, interrupted: asyncio.Event, control: ControlServer
) -> None:
    assert options.code is not None
    config = options.config(home)
    page_host = config.page.listen  # on loopback it is behind a web server, whose address is not known here
    is_hidden = is_only_here((str(Address(page_host, 0)),)) and page_host != config.network.listen
    details = ServerDetails(own_identity(home).peer, 0 if is_hidden else config.page.port, capacity_of(home))
    server = PairingServer(options.code, details, lambda handover: _accept(home, options, config, handover))
    waits = [asyncio.create_task(one) for one in (server.paired.wait(), interrupted.wait(), control.lost())]
    try:
        await server.start(config.network.listen, config.network.port)
        logger.info("waiting for the founder on port %d", server.port)
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        if waits[-1].done():
            raise P2PTrainError(f"{home.control} is gone, so this server can no longer be controlled")
    finally:
        await cancel_all(waits)
        await server.close()


def _accept(home: Home, options: ServerOptions, config: Config, handover: Handover) -> None:
    """Verify a handover as `join` verifies a welcome, and save it."""
    welcome = check_welcome(handover.welcome, SwarmId(handover.swarm), own_identity(home).peer, wall_clock)
    manifest, network, port = read_manifest(welcome.manifest), options.network, config.network.port
    for module in modules_of(manifest).values():
        if module not in options.trusted:
            raise untrusted_module_error(module, f"--trust {clean(module)}")
    strategies.check_known(manifest.strategy)
    # Many rented servers cannot see their public address, but the founder has just used it.
    is_news = handover.address not in own_addresses(config.network.listen, port)
    if is_news and is_public_address(handover.address) and not config.network.address:
        network = network | {"address": handover.address}
    try:
        folder = Swarms(home.swarms).add(welcome, new_seed())
        folder.save_record(replace(folder.record(), port=port))
        used = replace(options, code=None, network=network)
        durable.write(folder.path / PAIRED_FILE, msgspec.msgpack.encode(used))
    except OSError as error:
        raise P2PTrainError(f"the membership cannot be saved: {error.strerror}") from None
    logger.info("paired with the founder of %s", clean(manifest.name))
