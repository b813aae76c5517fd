"""The swarm's public web page.

A few members sign a `showcase` of the training. This module spreads the showcases between neighbours, turns
their consensus into the page's `content` and runs the `server`.

POST /showcases    a `HeldShowcases` -> another, with what the sender lacks; 404 if there is no page
"""

import asyncio
import math
import secrets
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from p2ptrain.control.api import Account, Overview
from p2ptrain.daemon.page.health import Health
from p2ptrain.daemon.page.link import link_facts
from p2ptrain.daemon.page.server import VISITORS_MIN, PageServer, WebResource, WebSite, room_for_visitors
from p2ptrain.daemon.page.showcase import (
    DIGEST_BYTES,
    SHOWCASE_BYTES_MAX,
    WITNESSES_MAX,
    AgreedProgress,
    ShowcaseStore,
    agree,
)
from p2ptrain.daemon.page.showcase_writer import ShowcaseWriter
from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.daemon.reporting.status import Components
from p2ptrain.display.invites import secure
from p2ptrain.display.svg import badge
from p2ptrain.home import snapshots
from p2ptrain.home.config import Config
from p2ptrain.home.home import modules_of
from p2ptrain.net.admission.invite_link import encode_entry_points, valid_pages
from p2ptrain.net.admission.state_gossip import GossipTransport
from p2ptrain.net.admission.swarm_list import own_list
from p2ptrain.net.admission.swarm_state import Profile
from p2ptrain.net.event_loop import loop_time
from p2ptrain.net.reach.endpoint import Endpoint
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.planning import overview
from p2ptrain.protocol import limits
from p2ptrain.protocol.caveats import sentences_of
from p2ptrain.protocol.errors import P2PTrainError, RemoteProtocolError, UnreachableError
from p2ptrain.protocol.scorecard import TOO_GOOD
from p2ptrain.protocol.types import PeerId, Seconds, peer_text, short
from p2ptrain.strategies.diloco.messages import MEMBERS_MAX
from p2ptrain.system import durable
from p2ptrain.system.installation import extras_for, source_url

if TYPE_CHECKING:
    from p2ptrain.daemon.page.content import PageFacts

AGAIN_S: Seconds = 600.0
"""A neighbour is asked this often even if nothing has changed here (guess)."""

FILE = "summaries"
PUBLISHED_FILE = "published"
"""Marks a swarm that has had a profile. If it has none now, its founder has unpublished it."""

TICK_S: Seconds = 5.0
"""A node starts at most one exchange of showcases in this time."""

ROWS_MAX = 50
"""More members would make the page long and slow. Every member still has a badge."""

NOT_FOUND = WebResource(b"There is no such page here. Is the link complete?\n", "text/plain", 404)
UNPUBLISHED = WebResource(b"The swarm is no longer public.\n", "text/plain", 410)

Digests = tuple[Annotated[bytes, Meta(max_length=DIGEST_BYTES)], ...]


class HeldShowcases(Struct, frozen=True, array_like=True):
    """The showcases that the sender holds, and those that the receiver lacks. Fields may only be appended."""

    held: Annotated[Digests, Meta(max_length=WITNESSES_MAX)]
    showcases: Annotated[tuple[bytes, ...], Meta(max_length=WITNESSES_MAX)] = ()
    shows_page: bool = False


SHOWCASES = Endpoint(
    "/showcases", HeldShowcases, HeldShowcases, WITNESSES_MAX * SHOWCASE_BYTES_MAX + limits.KIB, 0.5, 8
)
"""An honest neighbour sends at most two requests every five seconds."""


class ShowcaseGossip:
    """Exchanges showcases if the swarm has a profile, or if this node or a neighbour shows the page.

    Attributes:
        shows_page: whether this node shows the page.
        has_exchanged: whether a neighbour has told this node what it missed.
    """

    def __init__(self, store: ShowcaseStore, has_profile: Callable[[], bool]) -> None:
        self.shows_page = self.has_exchanged = False
        self._store = store
        self._has_profile = has_profile
        self._wanted_until = -math.inf
        self._told: dict[PeerId, tuple[Seconds, Digests]] = {}

    @property
    def is_active(self) -> bool:
        return self.shows_page or self._has_profile() or loop_time() < self._wanted_until

    def routes(self) -> list[web.RouteDef]:
        return [SHOWCASES.route(self._answer)]

    def greet(self, peer: PeerId) -> None:
        """Put a newly connected peer first in line."""
        self._told.pop(peer, None)

    async def exchange(self, transport: GossipTransport) -> None:
        """Exchange with the neighbour that has waited longest for news, if there is one."""
        now, held = loop_time(), self._digests()
        self._told = {peer: self._told.get(peer, (-math.inf, ())) for peer in transport.connected}
        due = [(at, peer) for peer, (at, told) in self._told.items() if told != held or now - at > AGAIN_S]
        if not due:
            return
        _, peer = min(due)
        self._told[peer] = now, held
        with suppress(UnreachableError, RemoteProtocolError):
            if theirs := await self._ask(transport, peer, self._message(held)):
                self.has_exchanged = True
                mine = self._message(theirs.held)
                self._told[peer] = now, mine.held
                if mine.showcases:
                    await self._ask(transport, peer, mine)

    async def _ask(
        self, transport: GossipTransport, peer: PeerId, mine: HeldShowcases
    ) -> HeldShowcases | None:
        theirs = await SHOWCASES.ask(transport, peer, mine)
        return theirs and self._merge(theirs)

    def _answer(self, peer: PeerId, theirs: HeldShowcases) -> HeldShowcases | None:
        self._merge(theirs)
        if not self.is_active:
            return None
        mine = self._message(theirs.held)
        if self.has_exchanged and peer in self._told:
            self._told[peer] = loop_time(), mine.held
        elif not self.has_exchanged:
            self.greet(peer)
        return mine

    def _merge(self, theirs: HeldShowcases) -> HeldShowcases:
        if theirs.shows_page:
            self._wanted_until = loop_time() + 3 * AGAIN_S
        if self.is_active:
            self._store.merge(theirs.showcases, wall_clock().timestamp())
        return theirs

    def _digests(self) -> Digests:
        return tuple(one.digest for one in self._store.held)

    def _message(self, theirs: Digests) -> HeldShowcases:
        lacking = tuple(one.raw for one in self._store.held if one.digest not in theirs)
        return HeldShowcases(self._digests(), lacking, self.shows_page)


class SwarmPage:
    """Keeps and spreads the showcases, and serves the page on request. Build it before listening."""

    def __init__(self, parts: Components, identity: Identity) -> None:
        folder, network = parts.folder, parts.network
        self._parts, self._identity, self._network = parts, identity, network
        self._manifest = folder.manifest()
        self._store = ShowcaseStore(
            folder.path / FILE,
            network.membership,
            lambda one: network.manager.revocations.removes(one),
            folder.stage(),
        )
        self._gossip = ShowcaseGossip(self._store, lambda: network.manager.state.profile is not None)
        self._writer = ShowcaseWriter(parts, identity, self._store)
        self._marker = folder.path / PUBLISHED_FILE
        self._was_published = self._marker.exists()
        self._health = Health(parts)
        self._servers: list[PageServer] = []
        self._preview_url = ""
        network.transport.add_routes(self._gossip.routes())
        network.on_connect.append(self._gossip.greet)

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
        """Keep the showcases up to date until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            self._note_profile()
            if self._servers:
                self._health.observe(loop_time())
            if self._gossip.is_active:
                await self._writer.update(int(wall_clock().timestamp()), may_sign=self._gossip.has_exchanged)
                await self._gossip.exchange(self._network.transport)
                if not self._store.is_saved:
                    await asyncio.to_thread(self._store.save)

    async def close(self) -> None:
        for server in self._servers:
            await server.close()
        self._store.save()

    def _note_profile(self) -> None:
        if self._network.manager.state.profile is not None and not self._was_published:
            self._was_published = True
            with suppress(OSError):  # the resource policy reports a full disk
                durable.write(self._marker, b"")

    def _start(self, server: PageServer, host: str, port: int) -> None:
        self._site()  # the first build is slow, and no visitor should wait for it
        server.start(host, port)
        self._servers.append(server)
        self._gossip.shows_page = True

    def _facts(self, *, is_preview: bool) -> PageFacts:
        from p2ptrain.daemon.page import content  # most daemons never need Jinja

        parts, manager = self._parts, self._network.manager
        manifest, profile = parts.progress.manifest, manager.state.profile or Profile()
        view, credit = parts.progress.overview(), parts.credit.table()
        link = link_facts(self._network, is_preview=is_preview)
        account = parts.progress.account or Account()
        rows = credit.rows[:ROWS_MAX]
        online = {one.peer for one in account.members if one.is_online}
        rules = manager.state.succession
        founder = (one.name for one in credit.rows if rules and one.peer == peer_text(PeerId(rules.founder)))
        progress = self._progress(profile, view)
        senders = (one.author.peer for one in self._store.held if one.showcase.sample is progress.sample)
        seen = overview.seen("a nickname", has_page=True, is_open=bool(link.invite))
        members = len(parts.driver.node.members)
        return content.PageFacts(
            id=link.swarm,
            name=self._network.swarm_name,
            task=manifest.task,
            strategy=manifest.strategy,
            overview=view,
            link=link,
            costs=(*overview.costs(manifest, Config(), view.pace), *seen),
            about=profile.about,
            licence=profile.licence,
            source=next(iter(valid_pages([profile.source])), source_url()),
            extras=extras_for(manifest),
            invite=link.invite,
            founder=next(founder, ""),
            is_full=members >= limits.PEERS_MAX or (manifest.has_history and view.training >= MEMBERS_MAX),
            needs_files=manifest.needs_files,
            has_own_data=manifest.has_own_data,
            shares_data=manifest.shares_data,
            needs_code=manifest.is_attached or bool(modules_of(manifest)),
            is_attached=manifest.is_attached,
            online=members,
            training=view.training,
            credited=len(credit.rows),
            credit=replace(credit, rows=rows),
            present=tuple(one.peer for one in rows if one.peer in online),
            run=parts.progress.view(),
            time=int(wall_clock().timestamp()),
            progress=progress,
            sample_by=next(map(short, senders), "") if progress.sample else "",
            lost=content.lost_work(snapshots.read(parts.folder), manifest.example_tokens),
            account=replace(account, members=(), delivered=None, is_founder=False),
            is_split=parts.driver.node.context.shared_state.is_split,
            is_too_good=any(one.startswith(TOO_GOOD) for one in sentences_of(view.caveats)),
        )

    def _site(self, *, is_preview: bool = False) -> WebSite:
        from p2ptrain.daemon.page import content

        self._note_profile()
        facts, state = self._facts(is_preview=is_preview), self._network.manager.state
        entry_points = self._network.entry_points()
        bodies = {f"/j/{facts.id}/entry-points": encode_entry_points(entry_points, facts.invite)}
        if state.listing:
            bodies["/swarms.json"] = own_list(
                self._identity, state.listing, wall_clock(), facts.training, entry_points
            )
        replies = {path: WebResource(body, "application/json") for path, body in bodies.items()}
        replies["/health"] = self._health.reply(loop_time())
        headers = content.security_headers()
        if self._was_published and state.profile is None and not is_preview:
            # Private links still need the entry points, and lists need the withdrawal.
            replies |= content.withdrawn(facts.id)
            return WebSite(lambda path: replies.get(path, UNPUBLISHED), (b'{"gone":true}',), headers)
        pages, events = content.render(facts)
        replies |= pages
        bases = valid_pages(state.profile.pages if state.profile else ())
        hosts = {urlsplit(base).netloc for base in bases if secure(base)}
        return WebSite(lambda path: replies.get(path) or self._badge(path), events, headers, hosts)

    def _progress(self, profile: Profile, view: Overview) -> AgreedProgress:
        showcases = [one.showcase for one in self._store.held]
        if self._writer.latest and not self._gossip.has_exchanged:  # this node trains alone
            showcases = [self._writer.latest]
        has_ended, training = view.state == "ended", view.training
        progress = agree(showcases, wall_clock().timestamp(), self._writer.age_s())
        # A witness may claim any speedup, and showcases outlive their authors.
        if self._manifest.has_own_data or (training < 2 and not has_ended):
            progress = replace(progress, speedup=None)
        elif progress.speedup and not has_ended:
            progress = replace(progress, speedup=min(progress.speedup, training))
        # Whatever a witness sends, no sample is shown of a model that was private in an earlier stage.
        is_shown = profile.samples and not self._writer.was_private
        return progress if is_shown else replace(progress, sample=None)

    def _badge(self, path: str) -> WebResource:
        name = path.removeprefix("/badge/").removesuffix(".svg")
        row = self._parts.credit.row(name) if path == f"/badge/{name}.svg" else None
        return (
            WebResource(badge(row, self._network.swarm_name).encode(), "image/svg+xml") if row else NOT_FOUND
        )
