"""Members on the local network: found without anybody's help, unless the owner says no.

Who asks to join without an invite, and whom the owner lets in.
"""

import asyncio
import ipaddress
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from p2ptrain.control.api import Done, Finding, JoinRequest, Requests
from p2ptrain.daemon.config import Network
from p2ptrain.daemon.doctor.findings import skipped
from p2ptrain.daemon.doctor.reachability import lan
from p2ptrain.daemon.logs import logger, nickname
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.addresses import Address
from p2ptrain.net.channel.sockets import Background
from p2ptrain.net.lan.interfaces import Interface, usable_interfaces
from p2ptrain.net.members.admission import Admission, JoinRefusedError, Refusal
from p2ptrain.net.members.join import Welcome
from p2ptrain.net.members.join_request import Visitor, Visitors
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import Role
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ControlError, P2PTrainError
from p2ptrain.protocol.types import PeerId, SwarmId, peer_text

if TYPE_CHECKING:
    from p2ptrain.net.lan.discovery import Lan
    from p2ptrain.net.lan.records import Visible


class Doorkeeper:
    """Asks the owner about strangers.

    Args:
        here: this node.
        folder: of the swarm.
        admission: who admits members here now; None: nobody does.
        refused: says whether a peer was turned away.
        introductions: the signed contacts that a new member is told, likeliest first.
    """

    def __init__(
        self,
        here: PeerId,
        folder: SwarmFolder,
        admission: Callable[[], Admission | None],
        refused: Callable[[PeerId], bool],
        introductions: Callable[[], Sequence[bytes]],
    ) -> None:
        self._folder = folder
        self._admission = admission
        self._refused = refused
        self._introductions = introductions
        self._visitors = Visitors(here, self._welcome, self.is_open, self._asked)

    def routes(self) -> list[web.RouteDef]:
        """Return what the HTTP server needs."""
        return self._visitors.routes()

    def is_open(self) -> bool:
        """Say whether the swarm is shown to strangers, and they can be admitted here."""
        return self._folder.visible and self._admission() is not None

    def requests(self) -> Requests:
        """Show who asks."""
        now = asyncio.get_running_loop().time()
        asking = tuple(
            JoinRequest(one.code, peer_text(one.peer), nickname(one.peer), one.address, now - one.since)
            for one in self._visitors.waiting
        )
        return Requests(self.is_open(), asking)

    def admit(self, code: str) -> Done:
        """Make a member of whoever shows that code.

        Raises:
            ControlError: nobody does.
        """
        visitor = self._visitors.admit(code)
        if visitor is None:
            raise ControlError(
                f"nobody who asks shows the code `{code[:20]}`", "`p2ptrain swarm requests` lists who asks"
            )
        logger.info("admitted %s, who asked from %s", nickname(visitor.peer), visitor.address)
        return Done(f"admitted {nickname(visitor.peer)}")

    def _asked(self, visitor: Visitor) -> None:
        logger.info(
            "%s asks to join from %s with the code %s: `p2ptrain swarm admit %s`",
            nickname(visitor.peer),
            visitor.address,
            visitor.code,
            visitor.code,
        )

    def _welcome(self, peer: PeerId) -> Welcome:
        admission = self._admission()
        if admission is None or self._refused(peer):
            raise JoinRefusedError(Refusal.REVOKED)
        record = self._folder.record()
        contacts = tuple(self._introductions())[: limits.CONTACTS_PER_MESSAGE_MAX]
        try:
            membership = admission.enroll(peer, Role.MEMBER)
        except P2PTrainError as error:
            logger.warning("%s could not be admitted: %s", nickname(peer), error.message)
            raise
        return Welcome(membership, record.manifest, record.manifest_signature, contacts)


def interfaces_of(config: Network) -> tuple[Interface, ...]:
    """Return the interfaces that the owner's settings leave for the local network."""
    return usable_interfaces(str(ipaddress.ip_address(config.listen)) if config.listen else "")


class Nearby:
    """Runs the search on the local network beside a transport, and hands it what was found.

    Args:
        config: where to look, and whether.
        swarm: whose members are looked for.
        peer: this node.
        transport: meets them.
        title: name and task of the swarm.
        is_visible: says whether strangers may read the title and ask to join.
    """

    def __init__(
        self,
        config: Network,
        swarm: SwarmId,
        peer: PeerId,
        transport: Transport,
        title: tuple[str, str],
        is_visible: Callable[[], bool],
    ) -> None:
        self._config = config
        self._title = title
        self._is_visible = is_visible
        self._swarm = swarm
        self._peer = peer
        self._transport = transport
        self._lan: Lan | None = None
        self._background = Background()

    @property
    def state(self) -> str:
        """How it goes, in words."""
        if not self._config.lan:
            return "not searched: `lan = false` under [network]"
        if self._is_only_here:
            return "not searched: `listen` under [network] allows this computer only"
        if self._lan is None:
            return "not searched yet"
        return f"{self._lan.state}; members found there: {self._lan.near}"

    @property
    def twin(self) -> Address | None:
        """Where somebody with this node's identity was heard; None: nowhere."""
        return self._lan.twin if self._lan else None

    def finding(self) -> Finding:
        """Say for `p2ptrain doctor` how it goes."""
        if self._lan is None:
            return skipped("lan", self.state)
        return lan(self.state, self._lan.announced, self._lan.near)

    def start(self) -> None:
        """Begin; the transport listens already."""
        if not self._config.lan or self._is_only_here:
            return
        from p2ptrain.net.lan.discovery import Lan  # zeroconf takes 4 MB

        self._lan = Lan(
            self._swarm,
            self._peer,
            self._transport.port,
            self._transport.meet,
            partial(logger.info, "local network: %s"),
            interfaces=partial(interfaces_of, self._config),
            visible=self._shown,
        )
        self._background.start(self._lan.run())

    def stop(self) -> None:
        """Begin to take back what was announced."""
        self._background.stop()

    async def close(self) -> None:
        """Wait until nobody is told of this computer any more: 0.3 s."""
        await self._background.cancel()

    def _shown(self) -> "Visible | None":
        from p2ptrain.net.lan.records import Visible

        return Visible(*self._title) if self._is_visible() else None

    @property
    def _is_only_here(self) -> bool:
        listen = self._config.listen
        return bool(listen) and ipaddress.ip_address(listen).is_loopback
