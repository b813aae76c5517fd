"""Assigns shards of work to servers, and replaces servers that fail. Members gossip the assignment."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from hashlib import sha256

from p2ptrain.coordination.contract import Context
from p2ptrain.coordination.deadlines import Patience
from p2ptrain.coordination.leader_election import within_reach
from p2ptrain.coordination.terms.leadership import Leadership
from p2ptrain.protocol.effects import Effect, Note, Send
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.types import PeerId, Seconds, short

PASSED_OVER_S = 60.0
"""How long a failed server is passed over, if there are alternatives (guess)."""

GIVE_UP = 5
"""After this many timeouts a worker continues with the shards that it has (guess)."""

COMPLAINT_S = 30.0
"""How long a complaint counts (guess)."""


class Posts(ABC):
    """One node's view of which peers serve the `count` shards.

    number: counts assignments. A higher (term, number) is newer.
    servers: the server of each shard; empty until known.
    on_assigned: called when this node has made a new assignment.
    """

    def __init__(self, count: int, patience: Patience | None = None) -> None:
        self.election = Leadership(patience or Patience(COMPLAINT_S))
        self.number = 0
        self.servers: tuple[PeerId, ...] = ()
        self.on_assigned: Callable[[Context], list[Effect]] = lambda _: []
        self._count = count
        self._passed_over: dict[PeerId, Seconds] = {}
        self._complaints: dict[tuple[int, PeerId], Seconds] = {}

    @property
    def state(self) -> tuple[int, int]:
        return self.election.term, self.number

    def of(self, shard: int) -> PeerId | None:
        """Return a shard's server, if known."""
        return self.servers[shard] if shard < len(self.servers) else None

    def usable(self, ctx: Context, peer: PeerId) -> bool:
        """Return whether a peer can serve now."""
        return self.election.is_eligible(ctx, peer) and not (peer == ctx.me and ctx.paused)

    def is_served(self, ctx: Context, shard: int) -> bool:
        server = self.of(shard)
        return server is not None and self.usable(ctx, server)

    # -- messages ----------------------------------------------------------------------------------

    @abstractmethod
    def message(self) -> Message:
        """Return the assignment as the strategy sends it."""

    @abstractmethod
    def complaint(self, shards: tuple[int, ...]) -> Message:
        """Return the message that says that these shards are not served."""

    def ask(self, ctx: Context) -> list[Effect]:
        """Poll the coordinator until the servers are known."""
        return [] if self.servers else self.election.send(ctx, self.message())

    def coordinate(self, ctx: Context) -> list[Effect]:
        """Reassign the shards as needed, if this node coordinates."""
        election = self.election
        if election.holder is None:
            election.run(ctx)
        if election.holder != ctx.me or ctx.paused or not self.assign(ctx):
            return []
        note = Note("named", {"term": election.term, "servers": [short(peer) for peer in self.servers]})
        return [note, *(Send(peer, self.message()) for peer in ctx.partners()), *self.on_assigned(ctx)]

    def report(self, ctx: Context, shards: tuple[int, ...], workers: int) -> list[Effect]:
        """Tell the coordinator about shards that have `failed`."""
        return self.election.send(ctx, self.complaint(shards)) or self._replace(ctx, ctx.me, shards, workers)

    def on_complaint(
        self, ctx: Context, sender: PeerId, term: int, shards: tuple[int, ...], workers: int
    ) -> list[Effect]:
        self.election.on_request(ctx, term)
        named = self._replace(ctx, sender, shards, workers) if self.election.holder == ctx.me else []
        return named or [Send(sender, self.message())]

    def resign(self, ctx: Context, shards: tuple[int, ...]) -> list[Effect]:
        """Hand over the local shards, because they cannot be published."""
        self.election.resign()
        return self.election.send(ctx, self.complaint(shards)) or self.coordinate(ctx)

    def _replace(self, ctx: Context, sender: PeerId, shards: tuple[int, ...], workers: int) -> list[Effect]:
        for shard in shards:
            self.complain(ctx, sender, shard, workers)
        return self.coordinate(ctx)

    # -- decisions ---------------------------------------------------------------------------------

    def adopt(
        self,
        ctx: Context,
        sender: PeerId,
        holder: PeerId,
        state: tuple[int, int],
        servers: tuple[PeerId, ...],
    ) -> bool:
        """Adopt a peer's assignment if it is newer, and return whether it was."""
        election, (term, number) = self.election, state
        before, heard = (election.term, election.holder), election.heard
        if len(servers) != self._count or not election.on_order(ctx, holder, term):
            return False
        number = within_reach(number, self.number)
        same = before == (election.term, election.holder)
        if same and sender != holder:
            election.heard = heard  # a relayed assignment does not show that the coordinator is alive
        if same and self.servers and number <= self.number:
            return False
        self.number, self.servers = number, servers
        return True

    def assign(self, ctx: Context) -> bool:
        """Replace missing servers and balance the shards. Return whether anything changed."""
        candidates = [peer for peer in ctx.available_peers() if self.usable(ctx, peer)]
        fresh = [peer for peer in candidates if self._passed_over.get(peer, 0.0) <= ctx.now]
        candidates = fresh or candidates or [ctx.me]
        chosen = [peer if peer in candidates else None for peer in self.servers or (None,) * self._count]
        load = {peer: chosen.count(peer) for peer in candidates}
        for shard, server in enumerate(chosen):
            if server is None:
                least = min(candidates, key=lambda peer: (load[peer], self._rank(ctx, peer)))
                chosen[shard] = least
                load[least] += 1
        self._even_out(ctx, chosen, load)
        named = tuple(peer for peer in chosen if peer is not None)
        if named == self.servers:
            return False
        self.servers = named
        self.number += 1
        return True

    def _even_out(self, ctx: Context, chosen: list[PeerId | None], load: dict[PeerId, int]) -> None:
        """Move shards until the loads differ by at most one."""
        while True:
            least = min(load, key=lambda peer: (load[peer], self._rank(ctx, peer)))
            most = max(load, key=lambda peer: (load[peer], self._rank(ctx, peer)))
            if load[most] - load[least] < 2:
                return
            chosen[chosen.index(most)] = least
            load[most] -= 1
            load[least] += 1

    def failed(self, ctx: Context, missing: list[int], waited_s: Seconds) -> tuple[int, ...]:
        """Return the `missing` shards to complain about. A coordinator that does not react is replaced."""
        election = self.election
        is_late = waited_s > 2 * election.patience.timeout_s
        shards = tuple(shard for shard in missing if is_late or not self.is_served(ctx, shard))
        if shards:
            if not election.is_waiting:
                election.wait(ctx.now)
            election.run(ctx)
        return shards

    def is_overdue(self, waited_s: Seconds, *, is_last: bool) -> bool:
        """Return whether to go on without the missing shards. Nobody replaces a server after the run."""
        return waited_s > self.election.patience.timeout_s * (1 if is_last else GIVE_UP)

    def pass_over(self, ctx: Context, server: PeerId) -> None:
        self._passed_over = {peer: until for peer, until in self._passed_over.items() if until > ctx.now}
        self._passed_over[server] = ctx.now + PASSED_OVER_S

    def complain(self, ctx: Context, sender: PeerId, shard: int, workers: int) -> None:
        """Record a complaint. A server is replaced if half of the workers complain, or if it resigns."""
        server = self.of(shard)
        if server is None:
            return
        self._complaints = {key: at for key, at in self._complaints.items() if at > ctx.now - COMPLAINT_S}
        self._complaints[shard, sender] = ctx.now
        missing = sum(about == shard for about, _ in self._complaints)
        if sender == server or 2 * missing >= workers:
            self.pass_over(ctx, server)
            self._complaints = {key: at for key, at in self._complaints.items() if key[0] != shard}

    def _rank(self, ctx: Context, peer: PeerId) -> bytes:
        return sha256(b"%d server " % ctx.manifest.seed + peer).digest()
