"""The components of a daemon."""

from dataclasses import dataclass

from p2ptrain.daemon.driver import Driver
from p2ptrain.daemon.effect_handlers import Sharing
from p2ptrain.daemon.home import Home
from p2ptrain.daemon.network import SwarmNetwork
from p2ptrain.daemon.peer_book import PeerBook
from p2ptrain.daemon.recorder import Notes
from p2ptrain.daemon.resources.enforcer import ResourceEnforcer
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.daemon.trainer import Trainer
from p2ptrain.net.channel.traffic import Rates
from p2ptrain.protocol.types import PeerId


@dataclass(frozen=True)
class Parts:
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
    trainer: Trainer
    notes: Notes
    rates: Rates
    book: PeerBook
    enforcer: ResourceEnforcer
    shared_files: Sharing
