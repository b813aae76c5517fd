"""Generates random inputs in random order, all of which `Node.handle` must survive."""

import math
from collections.abc import Callable
from random import Random
from typing import Any

from msgspec.structs import replace

from p2ptrain.coordination.contract import Rules
from p2ptrain.node.lifecycle import TEST_TAG
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import (
    Effect,
    Evaluate,
    Fetch,
    Fresh,
    Publish,
    Reduce,
    SetTimer,
    Sign,
    Stage,
    Train,
)
from p2ptrain.protocol.errors import Offence
from p2ptrain.protocol.inputs import Input
from p2ptrain.protocol.messages import Contact, Contacts, Leave, Message, News, Offer, Report
from p2ptrain.protocol.shared_effects import OpenShared
from p2ptrain.protocol.types import BlobId
from p2ptrain.strategies.allreduce.protocol import RingMember, RingOutcome, ShownWeights
from p2ptrain.strategies.gossip.race.team import Entry
from p2ptrain.strategies.layerwise.protocol import Job, Result
from p2ptrain.strategies.parameter_server.protocol import SHARDS_MAX, ShardBlob
from p2ptrain.strategies.pipeline.stage_assignment import Pipeline, PipelineMember
from p2ptrain.strategies.polytope import Met
from tests.anything import edge_message
from tests.helpers import Author, blob, peer

ME = 1
STRANGER = 40
NUMBERS = (0.0, -0.0, 0.5, 0.25, 1.0, -1.0, 1e-6, 1e30, -1e30)
"""Values that pass validation."""

OWN_NUMBERS = (*NUMBERS, math.nan, math.inf, -math.inf, 1e300, -1e300)
"""Values that the local trainer may produce."""

FROM_TRAINER = (
    inputs.Adopted,
    inputs.Combined,
    inputs.Evaluated,
    inputs.LearnFailed,
    inputs.Published,
    inputs.Saved,
    inputs.Shared,
    inputs.Staged,
    inputs.Trained,
)

NATURALS = (0, 1, 2, 50, 300, 2**53)


class Chaos:
    """Draws inputs. Half are late or reordered replies to the node's effects.

    wild: also duplicate and invent trainer replies, and let another peer use this node's key.
    """

    def __init__(self, rules: Rules, seed: int, *, wild: bool) -> None:
        self.rng = Random(seed)
        self.rules = rules
        self.now = 0.0
        self._wild = wild
        self._authors = [Author(number, private=rules.messages) for number in range(2, 18)]
        self._stranger = Author(STRANGER, private=rules.messages)
        self._me = Author(ME, private=rules.messages)
        self._due: list[Input] = []
        self._mine: list[BlobId] = []
        self._makers: list[Callable[[], Input]] = [
            self._news,
            self._news,
            self._news,
            self._private,
            self._private,
            self._contacts,
            self._timer,
            self._network,
            self._interruption,
        ]
        if wild:
            self._makers += [self._learned, self._learned]

    def draw(self) -> Input:
        """Return the next input, and let time pass."""
        rng = self.rng
        self.now += rng.choice((0.0, 0.0, 0.01, 0.5, 4.0)) if rng.random() < 0.999 else rng.uniform(0, 1e6)
        if self._due and rng.random() < 0.6:
            at = rng.randrange(len(self._due))
            twice = self._wild and rng.random() < 0.1
            return self._due[at] if twice else self._due.pop(at)
        made = rng.choice(self._makers)()
        if rng.random() < 0.05:
            self._due.append(made)
        return made

    def after(self, effects: list[Effect]) -> None:
        """Queue replies to effects."""
        for effect in effects:
            if isinstance(effect, Sign):
                self._due.append(inputs.Signed(self._me.says(effect.statement)))
            elif isinstance(effect, SetTimer):
                self._due.append(inputs.TimerFired(effect.key))
            elif isinstance(effect, Evaluate | Publish | Train | Stage | Fresh | Fetch):
                self._due.append(self._reply(effect))
            elif isinstance(effect, OpenShared):
                self._due.append(inputs.Shared(effect.tag, effect.label, bytes(32)))
            elif isinstance(effect, Reduce):
                self._due.append(self._reduced(effect))
            elif getattr(effect, "tag", None):
                self._due.append(self._result(effect.tag))  # type: ignore[attr-defined]
        del self._due[:-60]

    def forget_trainer(self) -> None:
        """Discard the pending replies of a dead trainer."""
        self._due = [event for event in self._due if not isinstance(event, FROM_TRAINER)]

    # -- replies -------------------------------------------------------------------------------------

    def _reply(self, effect: Evaluate | Publish | Train | Stage | Fresh | Fetch) -> Input:
        rng = self.rng
        match effect:
            case Evaluate():
                return self._evaluated(effect.tag, len(effect.refs))
            case Publish():
                self._mine.append(self._blob())
                return inputs.Published(effect.tag, self._mine[-1], 64)
            case Train():
                step = rng.choice(NATURALS)
                return inputs.Trained(step, step, rng.choice(OWN_NUMBERS), 1.0)
            case Stage():
                step, taken, loss = (
                    rng.choice(NATURALS),
                    rng.choice((0, effect.steps)),
                    rng.choice(OWN_NUMBERS),
                )
                return inputs.Staged(effect.tag, step, step, taken, loss, rng.choice(OWN_NUMBERS))
            case Fresh():
                return inputs.Adopted("fresh")
            case Fetch():
                good = rng.random() < 0.7
                failed = inputs.FetchFailed(effect.blob, "no", rng.choice((None, peer(3))))
                return inputs.Fetched(effect.blob, peer(2)) if good else failed

    def _reduced(self, effect: Reduce) -> Input:
        silent = self.rng.choice((None, peer(self.rng.randrange(1, 20))))
        failed = inputs.ReduceFailed(effect.tag, "no", silent)
        return inputs.Reduced(effect.tag, 1.0) if self.rng.random() < 0.7 else failed

    def _result(self, tag: str) -> Input:
        rng = self.rng
        kinds = (inputs.Adopted(tag), inputs.Combined(tag), inputs.LearnFailed(tag, "gone"))
        return rng.choice(kinds)

    def _evaluated(self, tag: str, count: int) -> Input:
        rng = self.rng
        losses = tuple(rng.choice(OWN_NUMBERS) if rng.random() < 0.2 else rng.random() for _ in range(count))
        others = [tuple(rng.choice(OWN_NUMBERS) for _ in range(count)) for _ in range(3)]
        errors, accuracies, distances = others
        sure = tuple(map(abs, errors)) if rng.random() < 0.5 else ()
        return inputs.Evaluated(
            tag, losses, errors, accuracies, tuple(map(abs, distances)), 100, differences=sure
        )

    # -- unsolicited inputs --------------------------------------------------------------------------

    def _blob(self) -> BlobId:
        return blob(self.rng.randrange(40))

    def _author(self) -> Author:
        rng = self.rng
        if rng.random() < 0.02:
            number = rng.randrange(2, 18)
            self._authors[number - 2] = Author(number, boot=rng.randrange(1, 9), private=self.rules.messages)
        return self._stranger if rng.random() < 0.05 else rng.choice(self._authors)

    def _report(self) -> Report:
        rng = self.rng
        loss = rng.choice(NUMBERS) if rng.random() < 0.2 else rng.random()
        scale = rng.choice((1.0, 1e-300, 1e6))
        found = Offer(self._blob(), rng.choice((1, 64, 2**34)), loss, scale) if rng.random() < 0.9 else None
        step = rng.choice(NATURALS)
        return Report(step, step, rng.choice(NUMBERS), rng.random(), found, rng.random() < 0.1)

    def _echo(self) -> Report:
        """Return an old report by this node. Unless `wild`, it offers weights that the node published."""
        report = self._report()
        if report.offer is None or self._wild:
            return report
        offer = replace(report.offer, blob=self.rng.choice(self._mine)) if self._mine else None
        return replace(report, offer=offer)

    def _news(self) -> Input:
        rng = self.rng
        signed = [self._author().says(self._report()).raw for _ in range(rng.randrange(9))]
        if rng.random() < 0.1:
            signed = [*signed[:7], self._me.says(self._echo()).raw]
        held = tuple(rng.random() < 0.5 for _ in range(rng.randrange(9)))
        return self._author().sends(News(tuple(signed), held, rng.random() < 0.5, rng.randrange(17)))

    def _private(self) -> Input:
        rng = self.rng
        if not self.rules.messages:
            return self._news()
        type_: Any = rng.choice(self.rules.messages)
        if self.rules.name == "diloco":
            return self._author().sends(edge_message(type_, rng, [peer(n) for n in range(1, 6)]))
        draw: dict[str, Callable[[], Any]] = {
            "number": lambda: rng.choice(NATURALS),
            "blob": lambda: self._blob(),
            "size_bytes": lambda: rng.choice((1, 64, 2**34)),
            "turn": lambda: rng.choice(NATURALS),
            "is_fragment": lambda: rng.random() < 0.2,
            "origin": lambda: peer(rng.randrange(1, 20)),
            "hop": lambda: rng.choice(NATURALS),
            "count": lambda: rng.randint(1, 1000),
            "mean": lambda: self._blob(),
            "shard": lambda: rng.randrange(SHARDS_MAX),
            "shards": lambda: tuple(rng.randrange(SHARDS_MAX) for _ in range(rng.randrange(SHARDS_MAX + 1))),
            "servers": lambda: tuple(peer(rng.randrange(1, 20)) for _ in range(rng.choice((0, 1, 4, 4, 4)))),
            "version": lambda: rng.choice((0, 0, 0, 1, 2, 50, 2**53)),
            "known": lambda: rng.choice((None, ShardBlob(self._blob(), 64))),
            "change": lambda: rng.choice((None, ShardBlob(self._blob(), 64))),
            "numbers": lambda: ShardBlob(self._blob(), rng.choice((1, 64, 2**34))),
            "outcome": lambda: rng.choice(tuple(RingOutcome)),
            "silent": lambda: rng.choice((None, peer(rng.randrange(1, 20)))),
            "shown": lambda: self._shown(),
            "avoids": lambda: tuple(peer(rng.randrange(1, 20)) for _ in range(rng.randrange(17))),
            "name": lambda: f"{rng.getrandbits(128):032x}",
            "members": lambda: tuple(
                RingMember(peer(rng.randrange(1, 20)), rng.choice(NATURALS), self._shown())
                for _ in range(rng.randint(1, 16))
            ),
            "mass": lambda: rng.choice((0.0, 1e-300, 0.5, 1.0, 1e4)),
            "age": lambda: rng.choice(NATURALS),
            "final": lambda: rng.random() < 0.1,
            "term": lambda: rng.choice((0, 0, 1, 2, 50, 2**53)),
            "round": lambda: rng.choice(NATURALS),
            "base": lambda: self._blob(),
            "lines": lambda: tuple(self._pipeline() for _ in range(rng.randrange(4))),
            "step": lambda: rng.choice(NATURALS),
            "base_bytes": lambda: rng.choice((0, 1, 64, 2**34)),
            "taken": lambda: rng.choice(NATURALS),
            "pace": lambda: rng.choice(NUMBERS),
            "piece": lambda: rng.choice((None, self._blob())),
            "room": lambda: rng.choice((0, 1, 2**34)),
            "piece_bytes": lambda: rng.choice((0, 64, 2**34)),
            "loss": lambda: rng.choice(NUMBERS),
            "holder": lambda: peer(rng.randrange(1, 20)),
            "asked": lambda: rng.random() < 0.7,
            "last": lambda: rng.random() < 0.1,
            "got": lambda: rng.choice(NATURALS),
            "wait_s": lambda: rng.choice((0.0, 1e-300, 1.0, 3600.0)),
            "deadline_s": lambda: rng.choice((0.0, 1e-300, 1.0, 1e6)),
            "control": lambda: rng.choice((None, self._blob())),
            "control_bytes": lambda: rng.choice((1, 64, 2**34)),
            "steps": lambda: rng.choice(NATURALS),
            "samples": lambda: rng.choice(NATURALS),
            "train_loss": lambda: rng.choice(NUMBERS),
            "jobs": lambda: tuple(self._job() for _ in range(rng.randrange(6))),
            "result": lambda: rng.choice((None, self._block_result())),
            "left": lambda: rng.choice(NATURALS),
            "seconds": lambda: rng.choice(NUMBERS),
            "newest": lambda: Offer(self._blob(), 64, rng.choice(NUMBERS)) if rng.random() < 0.7 else None,
            "counted": lambda: rng.choice(NATURALS),
            "forwarder": lambda: rng.choice((None, None, peer(rng.randrange(1, 20)))),
            "followers": lambda: tuple(peer(rng.randrange(1, 20)) for _ in range(rng.choice((0, 0, 1, 3)))),
            "part": lambda: rng.choice((0, 1, 2, 2**53)),
            "matched": lambda: rng.random() < 0.5,
            "names": lambda: rng.choice((None, self._blob())),
            "names_bytes": lambda: rng.choice((1, 64, 2**34)),
            "yours": lambda: rng.choice((None, self._blob())),
            "yours_bytes": lambda: rng.choice((1, 64, 2**34)),
            "given": lambda: rng.choice((None, self._blob())),
            "given_bytes": lambda: rng.choice((1, 64, 2**34)),
            "heard": lambda: rng.choice(NATURALS),
            "path": self._path,
            "entries": lambda: tuple(
                Entry(self._path(), draw["newest"](), -rng.choice(NUMBERS)) for _ in range(rng.randrange(13))
            ),
            "has_ended": lambda: rng.random() < 0.1,
            "met": lambda: tuple(Met(peer(n), rng.choice(NUMBERS)) for n in range(rng.randrange(33))),
        }
        message: Message = type_(**{name: draw[name]() for name in type_.__struct_fields__})
        return self._author().sends(message)

    def _path(self) -> tuple[int, ...]:
        return tuple(self.rng.choices(range(4), k=self.rng.randrange(4)))

    def _job(self) -> Job:
        rng = self.rng
        block = rng.choice((0, 0, 1, 2**53)), rng.choice((0, 1, 1, 2**53))
        return Job(peer(rng.randrange(1, 6)), block, rng.choice(NATURALS))

    def _block_result(self) -> Result:
        rng = self.rng
        return Result(self._blob(), 64, rng.choice(NUMBERS), rng.choice(NATURALS), rng.choice(NUMBERS))

    def _pipeline(self) -> Pipeline:
        rng = self.rng
        ends = (0, 0, 1, 1, 2, 4, 2**53)
        places = [
            PipelineMember(peer(rng.choice((ME, 2, 3, 4))), rng.choice(ends), rng.choice(ends))
            for _ in range(3)
        ]
        return Pipeline(rng.choice((1, 2, 50, 300, 2**53)), tuple(places[: rng.randint(1, 3)]))

    def _shown(self) -> ShownWeights | None:
        return (
            ShownWeights(self._blob(), self.rng.choice((1, 64, 2**34))) if self.rng.random() < 0.5 else None
        )

    def _contacts(self) -> Input:
        rng = self.rng
        signed = [
            self._author().says(Contact(b"member", ("192.0.2.1:1",) * rng.randrange(3))).raw for _ in range(3)
        ]
        message = Contacts(tuple(signed)) if rng.random() < 0.7 else Leave("bye")
        return self._author().sends(message)

    def _learned(self) -> Input:
        """Return an unsolicited trainer reply."""
        rng = self.rng
        tag = rng.choice(
            ("own", "keep", "offer", "claim", "final", "join", "fresh", "back", TEST_TAG, "", "x")
        )
        evaluated = self._evaluated(tag, 3)
        return rng.choice(
            (
                evaluated,
                evaluated,
                inputs.Published(tag, self._blob(), 64),
                inputs.Saved(rng.choice(NATURALS), rng.choice((0.0, 1.0, 1e9))),
                inputs.LearnFailed(tag, "no space left on device"),
                inputs.Trained(50, 50, math.nan, 0.0),
                self._result(tag),
            )
        )

    def _timer(self) -> Input:
        keys = ("spread", "dial", "checkpoint", "strategy:compare", "strategy:seek", "strategy:settle")
        return inputs.TimerFired(
            self.rng.choice((*keys, "strategy:exchange", "strategy:taking-exchange", "strategy:nothing", ""))
        )

    def _network(self) -> Input:
        rng = self.rng
        who = peer(rng.choice((*range(2, 18), 41, 42)))
        return rng.choice(
            (
                inputs.PeerUp(who),
                inputs.PeerDown(who, "x" * rng.randrange(500)),
                inputs.Offended(who, rng.choice(list(Offence)), "details"),
                inputs.Fetched(self._blob(), who),
                inputs.FetchFailed(self._blob(), "no", who),
            )
        )

    def _interruption(self) -> Input:
        rng = self.rng
        draw = rng.random()
        if draw < 0.45:
            return inputs.Paused("a game runs")
        if draw < 0.9:
            return inputs.Resumed()
        return inputs.TrainerLost("killed", 5.0)
