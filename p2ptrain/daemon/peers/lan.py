"""Discovery of members on the local network, and requests to join without an invite."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from p2ptrain.control.api import Done, Finding, JoinRequest, Requests
from p2ptrain.daemon.doctor.findings import skipped
from p2ptrain.daemon.doctor.reachability import lan
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.home.config import NetworkSettings
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.net.addresses import Address
from p2ptrain.net.admission.admitting import JoinRefusedError, Refusal, Welcome
from p2ptrain.net.admission.join import JoinServer
from p2ptrain.net.admission.join_request import Applicant, JoinRequestServer
from p2ptrain.net.event_loop import Background, loop_time
from p2ptrain.net.interfaces import usable_interfaces
from p2ptrain.net.transport import Transport
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import nickname
from p2ptrain.protocol.errors import ControlError, P2PTrainError
from p2ptrain.protocol.types import PeerId, SwarmId, peer_text

if TYPE_CHECKING:
    from p2ptrain.net.lan import LanDiscovery


class JoinApproval:
    """Holds join requests until the user approves them."""

    def __init__(
        self, here: PeerId, folder: SwarmFolder, server: JoinServer, refused: Callable[[PeerId], bool]
    ) -> None:
        self._folder = folder
        self._server = server
        self._refused = refused
        self._applicants = JoinRequestServer(here, self._welcome, self.is_open, self._log_request)

    def routes(self) -> list[web.RouteDef]:
        return self._applicants.routes()

    def is_open(self) -> bool:
        """Return whether the swarm is visible to non-members and this node can admit them."""
        return self._folder.visible and self._server.admission is not None

    def requests(self) -> Requests:
        now = loop_time()
        pending = tuple(
            JoinRequest(one.code, peer_text(one.peer), nickname(one.peer), one.address, now - one.since)
            for one in self._applicants.waiting
        )
        return Requests(self.is_open(), pending)

    def admit(self, code: str) -> Done:
        """Admit the applicant with this code, or raise ControlError."""
        applicant = self._applicants.admit(code)
        if applicant is None:
            raise _unknown_code(code)
        logger.info("admitted %s from %s", nickname(applicant.peer), applicant.address)
        return Done(f"admitted {nickname(applicant.peer)}")

    def refuse(self, code: str) -> Done:
        """Turn away the applicant with this code, or raise ControlError."""
        if not self._applicants.refuse(code):
            raise _unknown_code(code)
        return Done("refused")

    def _log_request(self, applicant: Applicant) -> None:
        who, where, code = nickname(applicant.peer), applicant.address, applicant.code
        logger.info(f"{who} asks to join from {where} with the code {code}: `p2ptrain swarm admit {code}`")

    def _welcome(self, peer: PeerId) -> Welcome:
        admission = self._server.admission
        if admission is None or self._refused(peer):
            raise JoinRefusedError(Refusal.REVOKED)
        try:
            return self._server.welcome(admission.enroll(peer, Role.MEMBER))
        except P2PTrainError as error:
            logger.warning("%s could not be admitted: %s", nickname(peer), error.message)
            raise


def _unknown_code(code: str) -> ControlError:
    return ControlError(f"no join request has the code `{code[:20]}`", "`p2ptrain swarm requests` lists them")


class LanService:
    """Runs local discovery and passes the members it finds to the transport.

    Args:
        title: the swarm's name and task.
        is_visible: returns whether non-members may see the title and ask to join.
        name: returns the swarm's present name, which then replaces the one in `title`.
    """

    def __init__(
        self,
        config: NetworkSettings,
        swarm: SwarmId,
        peer: PeerId,
        transport: Transport,
        title: tuple[str, str],
        is_visible: Callable[[], bool],
        name: Callable[[], str] = str,
    ) -> None:
        self._name = name
        self._config = config
        self._title = title
        self._is_visible = is_visible
        self._swarm = swarm
        self._peer = peer
        self._transport = transport
        self._lan: LanDiscovery | None = None
        self._background = Background()

    @property
    def state(self) -> str:
        """A description of the discovery state."""
        if not self._config.lan:
            return "not searched: `lan = false` under [network]"
        if self._config.is_loopback:
            return "not searched: `listen` under [network] allows this computer only"
        if self._lan is None:
            return "not searched yet"
        return f"{self._lan.state}; members found there: {self._lan.near}"

    @property
    def twin(self) -> Address | None:
        """The address of another computer that announces this node's identity, if any."""
        return self._lan.twin if self._lan else None

    def finding(self) -> Finding:
        if self._lan is None:
            return skipped("lan", self.state)
        return lan(self.state, self._lan.announced, self._lan.near)

    def start(self) -> None:
        """Start discovery. The transport must already be listening."""
        if not self._config.lan or self._config.is_loopback:
            return
        from p2ptrain.net.lan import LanDiscovery, SwarmListing  # zeroconf takes 4 MB

        first_name, task = self._title
        self._lan = LanDiscovery(
            self._swarm,
            self._peer,
            self._transport.port,
            self._transport.meet,
            partial(logger.info, "local network: %s"),
            interfaces=partial(usable_interfaces, self._config.listen),
            visible=lambda: SwarmListing(self._name() or first_name, task) if self._is_visible() else None,
        )
        self._background.start(self._lan.run())

    def stop(self) -> None:
        """Start withdrawing the announcement."""
        self._background.stop()

    async def close(self) -> None:
        """Wait until the announcement is withdrawn, which takes 0.3 s."""
        await self._background.cancel()
