"""Connects the page to a daemon."""

import asyncio
import secrets
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from p2ptrain.control.badge import badge
from p2ptrain.daemon.config import Config
from p2ptrain.daemon.home import modules_of
from p2ptrain.daemon.logs import logger
from p2ptrain.daemon.network import SwarmNetwork
from p2ptrain.daemon.page.consensus import AgreedProgress, agree
from p2ptrain.daemon.page.gossip import SummaryGossip
from p2ptrain.daemon.page.server import VISITORS_MIN, PageServer, WebResource, WebSite, room_for_visitors
from p2ptrain.daemon.page.summary import SummaryStore
from p2ptrain.daemon.page.summary_writer import SummaryWriter
from p2ptrain.daemon.status import Components
from p2ptrain.daemon.swarms import SwarmFolder
from p2ptrain.net.members.invite import decode_invite
from p2ptrain.net.members.invite_link import ID_CHARS, encode_entry_points, page_url, valid_pages
from p2ptrain.net.members.swarm_list import own_list
from p2ptrain.net.members.swarm_state import Profile
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import InviteError, P2PTrainError
from p2ptrain.protocol.types import Seconds, short

FILE = "summaries"

TICK_S: Seconds = 5.0
"""A node starts at most one exchange of summaries in this time."""

ROWS_MAX = 50
"""More members would make the page long and slow. Every member still has a badge."""

NOT_FOUND = WebResource(b"There is no such page here. Is the link complete?\n", "text/plain", 404)


class SwarmPage:
    """Keeps and spreads the summaries, and serves the page if the user wants it.

    Build it before `network.attach`, which needs its routes, and then call `attach`.
    """

    def __init__(self, folder: SwarmFolder, identity: Identity, network: SwarmNetwork) -> None:
        self._identity = identity
        self._network = network
        self._manifest = folder.manifest()
        self._store = SummaryStore(folder.path / FILE, network.membership, network.manager.revokes)
        self._gossip = SummaryGossip(self._store, lambda: network.manager.state.profile is not None)
        self._servers: list[PageServer] = []
        self._preview_url = ""
        network.extra_routes.extend(self._gossip.routes())
        network.on_connect.append(self._gossip.greet)

    def attach(self, parts: Components) -> None:
        self._parts = parts
        self._writer = SummaryWriter(parts, self._identity, self._store)

    def configure(self, config: Config) -> None:
        self._writer.consents = config.page.own_samples

    def listen(self, config: Config) -> None:
        """Serve the page to the public if the settings say so, or raise P2PTrainError."""
        if not config.page.serve:
            return
        server = PageServer(self._site, room_for_visitors())
        try:
            self._start(server, config.page.listen or config.network.listen, config.page.port)
        except P2PTrainError as error:
            hint = "change --page-port or --page-listen, or the settings `page.port` and `page.listen`"
            raise P2PTrainError(f"the page cannot be served: {error.message}", hint) from None
        logger.info("serving the swarm's page on port %d", server.port)

    def preview(self) -> str:
        """Serve the page on loopback and return its URL, which other users and web sites cannot guess."""
        if not self._preview_url:
            prefix = f"/{secrets.token_hex(12)}"
            server = PageServer(partial(self._site, is_preview=True), VISITORS_MIN, prefix)
            self._start(server, "127.0.0.1", 0)
            self._preview_url = f"http://127.0.0.1:{server.port}{prefix}/"
        return self._preview_url

    async def run(self) -> None:
        """Keep the summaries up to date until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            if self._gossip.is_active:
                await self._writer.update(int(wall_clock().timestamp()), may_sign=self._gossip.has_exchanged)
                await self._gossip.exchange(self._network.transport)
                if not self._store.is_saved:
                    await asyncio.to_thread(self._store.save)

    async def close(self) -> None:
        for server in self._servers:
            await server.close()
        self._store.save()

    def _start(self, server: PageServer, host: str, port: int) -> None:
        self._site()  # the first build is slow, and no visitor should wait for it
        server.start(host, port)
        self._servers.append(server)
        self._gossip.shows_page = True

    def _site(self, *, is_preview: bool = False) -> WebSite:
        from p2ptrain.daemon.page import content  # most daemons never need Jinja

        manifest, membership, state = self._manifest, self._network.membership, self._network.manager.state
        profile, credit = state.profile or Profile(), self._parts.credit.table()
        progress = self._progress(profile)
        senders = (one.author.peer for one in self._store.held if one.summary.sample is progress.sample)
        facts = content.PageFacts(
            id=membership.swarm.hex()[:ID_CHARS],
            name=manifest.name,
            task=manifest.task,
            strategy=manifest.strategy,
            about=profile.about,
            licence=profile.licence,
            source=next(iter(valid_pages([profile.source])), ""),
            url=next((page_url(base, membership.swarm) for base in valid_pages(profile.pages)), ""),
            invite=self._public_invite(profile),
            invite_mark=content.invite_mark(membership.root_key),
            needs_files=manifest.reads_files,
            needs_code=manifest.is_attached or bool(modules_of(manifest)),
            is_attached=manifest.is_attached,
            online=len(self._parts.driver.node.members),
            credited=len(credit.rows),
            credit=replace(credit, rows=credit.rows[:ROWS_MAX]),
            progress=progress,
            sample_by=next(map(short, senders), "") if progress.sample else "",
        )
        replies, events = content.render(facts, is_preview=is_preview)
        entry_points = self._network.entry_points()
        bodies = {f"/j/{facts.id}/entry-points": encode_entry_points(entry_points, facts.invite)}
        if state.listing:
            bodies["/swarms.json"] = own_list(
                self._identity, state.listing, wall_clock(), facts.online, entry_points
            )
        replies |= {path: WebResource(body, "application/json") for path, body in bodies.items()}
        return WebSite(
            lambda path: replies.get(path) or self._badge(path), events, content.security_headers()
        )

    def _progress(self, profile: Profile) -> AgreedProgress:
        summaries = [one.summary for one in self._store.held]
        if self._writer.latest and not self._gossip.has_exchanged:  # this node trains alone
            summaries = [self._writer.latest]
        progress = agree(summaries, wall_clock().timestamp())
        return progress if profile.samples else replace(progress, sample=None)

    def _public_invite(self, profile: Profile) -> str:
        """Return the profile's invite if it still admits. It is encoded again, since it goes into a shell."""
        with suppress(InviteError):
            invite = decode_invite(profile.invite)
            is_valid = invite.expires_at > wall_clock() and not self._network.manager.withdraws(invite.key)
            if is_valid and invite.swarm == self._network.membership.swarm:
                return invite.encode()
        return ""

    def _badge(self, path: str) -> WebResource:
        name = path.removeprefix("/badge/").removesuffix(".svg")
        row = self._parts.credit.row(name) if path == f"/badge/{name}.svg" else None
        return WebResource(badge(row, self._manifest.name).encode(), "image/svg+xml") if row else NOT_FOUND
