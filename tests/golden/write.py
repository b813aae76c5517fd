"""Golden wire messages. A change that stops one from decoding needs a new number for the protocol.

`python -m tests.golden.write` adds missing files. To replace one, delete it first.
"""

from pathlib import Path

from p2ptrain.coordination.terms.plans import Elsewhere
from p2ptrain.node.strategies import load
from p2ptrain.protocol.messages import (
    Candidate,
    Compare,
    Contact,
    Contacts,
    End,
    Graft,
    Have,
    Judgement,
    Leave,
    Link,
    MemberStatus,
    Message,
    News,
    Offer,
    PeerEvaluation,
    Piece,
    Prune,
    Push,
    Report,
    Score,
    Steps,
    Tags,
    Want,
    weights_name,
)
from p2ptrain.protocol.signed_envelope import MessageCodec, Sealer
from p2ptrain.protocol.types import BlobId, PeerId, Ref
from p2ptrain.sim.host import SWARM, SimSigner
from p2ptrain.strategies.allreduce import protocol as words
from p2ptrain.strategies.diloco import messages as rounds
from p2ptrain.strategies.diloco.history.reading import DataRead
from p2ptrain.strategies.diloco.state import catalogue
from p2ptrain.strategies.federated.protocol import Columns, Forwarding, Known, Task, Update
from p2ptrain.strategies.gossip.race.team import Entry as RaceEntry
from p2ptrain.strategies.gossip.race.team import RaceRank
from p2ptrain.strategies.gossip.strategy import Answer, Busy, Receipt, Swap
from p2ptrain.strategies.layerwise import protocol as layerwise
from p2ptrain.strategies.parameter_server.protocol import Grad, Params, Servers, ShardBlob, Silent
from p2ptrain.strategies.pipeline.protocol import Ready, Round
from p2ptrain.strategies.pipeline.stage_assignment import Pipeline, PipelineMember
from p2ptrain.strategies.polytope import Chain, Met

FOLDER = Path(__file__).parent
AUTHOR = PeerId(bytes(range(32)))
BOOT = 3

BLOB = BlobId(Ref("0123456789abcdef" * 4))
VERDICT = PeerEvaluation(weights_name(BlobId("ab" * 32)), 1.25, 0.75)
REPORT = Report(1200, 38_400, 0.125, 0.96875, Offer(BLOB, 407_080, 0.0625, 1.25), True)
CANDIDATE = Candidate(Offer(BLOB, 407_080, 1.25), True, 9, (Judgement(AUTHOR[:8], 1.25, None, True),))
END = End(
    bytes(8), AUTHOR[:8], "all steps done", (CANDIDATE,), (Piece(BLOB, 407_080),), (VERDICT,), CANDIDATE
)
CONTACT = Contact(b"member", ("192.0.2.7:7070", "[2001:db8::7]:7070"), "Zoë's PC", "0.1.0")

STATEMENTS: dict[str, Message] = {
    "report": REPORT,
    "report-verdicts": Report(9, 90, 1.5, score=Score(80, 1.5, 0.5, False, (VERDICT,))),
    "report-end": Report(9, 90, 1.5, finished=True, end=END),
    "report-shortest": Report(0, 0, -1e30),
    "contact": CONTACT,
    "contact-status": Contact(b"member", status=MemberStatus("training", "RTX 4060", 4.5)),
    "contact-bootstrap": Contact(b"member", ("192.0.2.7:7070",), trains=False),
}
"""Signed statements, which other messages carry."""


def statement_bytes(name: str) -> bytes:
    """Read a statement that was written before."""
    return (FOLDER / f"{name}.bin").read_bytes()


def messages() -> dict[str, Message]:
    """Return an example of each message. Statements come first because other messages carry them."""
    return {
        **STATEMENTS,
        "news": News((statement_bytes("report"), statement_bytes("report-shortest")), (True, False), True, 3),
        "news-shortest": News(()),
        "contacts": Contacts((statement_bytes("contact"),)),
        "contacts-aged": Contacts((statement_bytes("contact"),), (17,)),
        "leave": Leave("stopped by its owner"),
        "compare": Compare(bytes(range(16))),
        "tags": Tags(2, b"\x01", (bytes(range(8)),)),
        "want": Want(bytes(range(8))),
        "link": Link(True),
        "push": Push((statement_bytes("contact"),)),
        "have": Have(bytes(range(16))),
        "graft": Graft(bytes(range(16))),
        "prune": Prune(),
        "steps": Steps(((AUTHOR[:8], 1200), (bytes(8), 17))),
    }


PIECE = Piece(BLOB, 248_000)

STRATEGIES: dict[str, dict[str, Message]] = {
    "diloco": {
        "diloco-redirect": rounds.Redirect(AUTHOR),
        "diloco-contribution": rounds.Contribution(9, bytes(32), 1, PIECE, 112, 640),
        "diloco-aggregated": rounds.Aggregated(9, PIECE, b"\x03", 224, 0),
        "diloco-recall": rounds.Recall(9, bytes(32)),
        "diloco-challenge": rounds.Challenge(9),
        "diloco-proof": rounds.Proof(9, PIECE, None, 0, ()),
        "diloco-complaint": rounds.Complaint(9, AUTHOR),
        "diloco-entry": rounds.Record(
            round=9,
            parent=bytes(32),
            means=(rounds.Mean(rounds.Slice(AUTHOR, 0, 4096), PIECE, b"\x01", 112),),
            rate=1.0,
            momentum=0.0,
            work=1280,
            ended=0,
            members=(AUTHOR,),
            slices=(rounds.Slice(AUTHOR, 0, 4096),),
            wait_s=0.5,
            deadline_s=10.0,
            step_s=1.0,
            step=40,
            checked=7,
            check=bytes(32),
            wants_snapshot=False,
            author=AUTHOR,
            term=bytes(8),
            is_keyframe=True,
            own=112,
            interval=16.0,
            planned=128,
            round_s=3.5,
            servers=1,
        ),
        "diloco-work-claim": rounds.WorkClaim(9, bytes(32), 1280, 112),
        "diloco-candidacy": rounds.Candidacy(True, 1280, 9, False, False, 1, True),
        "diloco-attendance": rounds.Ready(
            *(9, bytes(32), 8, True, False, 2e6, 1.0, 40, False),
            *(2.1e6, True, False, 60.0, True, 1280, bytes(32), b"\x05"),
        ),
        "diloco-snapshot-offer": rounds.SnapshotOffer(
            rounds.Position(9, bytes(32), 1280, 0), (rounds.Term(bytes(8), 1, 0),), 160_000, (PIECE,), ()
        ),
        "diloco-wait": rounds.Wait(rounds.WaitFor.PLACE, 120.0),
        "diloco-spot-verdicts": rounds.SpotVerdicts((rounds.SpotVerdict(AUTHOR, True, True, 17.5),)),
        "diloco-confirm-request": rounds.ConfirmRequest(4096),
        "diloco-confirmation": rounds.Confirmation(4096, False),
        "diloco-holders": rounds.Holders(bytes(32), (rounds.Holder(AUTHOR, b"\x05"),)),
        "diloco-referral": rounds.VerifyRequest(AUTHOR),
        "diloco-ruling": rounds.HistoryResult(AUTHOR, True, 1280),
        "diloco-objection": rounds.HistoryResult(AUTHOR, False, 1280, rounds.Objection(bytes(8), 9, 7.5)),
        "diloco-data-read": DataRead(((0, 640), (5000, 5128)), False),
        "diloco-appraise": rounds.LossRequest(),
        "diloco-appraisal": rounds.LossReport(bytes(32), 3.25),
        "diloco-register": catalogue.Catalogue(
            AUTHOR,
            (
                catalogue.KeptSnapshot(
                    rounds.SnapshotOffer(rounds.Position(9, bytes(32), 1280, 0), (), 160_000, (PIECE,), ()),
                    1.8e9,
                    (catalogue.Report(AUTHOR, 3.25, True),),
                ),
            ),
            (catalogue.Rollback(1.8e9, AUTHOR, 1280, 640, catalogue.Mark(bytes(8), 10)),),
            count=1,
            lost=640,
        ),
    },
    "allreduce": {
        "allreduce-ready": words.Ready(
            2, 17, 3, words.RingOutcome.FAILED, AUTHOR, words.ShownWeights(BLOB, 407_080), (bytes(32),)
        ),
        "allreduce-ready-shortest": words.Ready(0, 1, 0),
        "allreduce-ring": words.Ring(
            2,
            3,
            "0f" * 16,
            (words.RingMember(AUTHOR, 17, words.ShownWeights(BLOB, 407_080)), words.RingMember(bytes(32), 1)),
        ),
        "allreduce-call": words.Call(2),
    },
    "federated": {
        "federated-task": Task(2, 17, BLOB, 407_080, True, False, 99, 12.5, BLOB, 407_080),
        "federated-task-counted": Task(2, 17, BLOB, 407_080, True, False, 99, 12.5, BLOB, 407_080, 98),
        "federated-task-grouped": Task(2, 17, BLOB, 407_080, steps=2, forwarder=AUTHOR, followers=(AUTHOR,)),
        "federated-forwarding": Forwarding(BLOB),
        "federated-task-shortest": Task(2, 17, BLOB, 407_080),
        "federated-update": Update(2, 17, 99, 850, BLOB, 407_080, 50, 1600, 0.25, 0.5),
        "federated-update-shortest": Update(2, 17, 0, 850),
        "federated-known": Known(2, 17, BLOB, 407_080, AUTHOR),
        "federated-known-shortest": Known(0, 0),
        "federated-columns": Columns(
            3, True, BLOB, 1_484_816, BLOB, 1_484_816, 17, BLOB, 371_500, True, 0xCBF43926
        ),
        "federated-columns-shortest": Columns(0),
    },
    "gossip": {
        "gossip-swap": Swap(17, BLOB, 407_080),
        "gossip-swap-turn": Swap(17, BLOB, 407_080, 12),
        "gossip-answer": Answer(17, BLOB, 407_080),
        "gossip-busy": Busy(17),
        "gossip-swap-age": Swap(17, BLOB, 407_080, 12, 600),
        "gossip-answer-age": Answer(17, BLOB, 407_080, 600),
        "gossip-receipt": Receipt(BLOB, 1),
        "gossip-standing": RaceRank(
            (2,), (RaceEntry((2,), Offer(BLOB, 4096, 0.5), -1.75), RaceEntry((2, 3)))
        ),
    },
    "layerwise": {
        "layerwise-round": layerwise.Round(2, 17, BLOB, 407_080, 0.25, (layerwise.Job(AUTHOR, (2, 4), 16),)),
        "layerwise-ready": layerwise.Ready(
            2, 17, 834, BLOB, 407_080, layerwise.Result(BLOB, 203_540, 0.25, 16, 1.5)
        ),
        "layerwise-ready-shortest": layerwise.Ready(0),
        "layerwise-elsewhere": Elsewhere(3, AUTHOR),
    },
    "pipeline": {
        "pipeline-round": Round(
            2,
            17,
            BLOB,
            407_080,
            (Pipeline(50, (PipelineMember(AUTHOR, 0, 2), PipelineMember(PeerId(bytes(32)), 2, 5))),),
        ),
        "pipeline-round-shortest": Round(2, 17, BLOB, 407_080),
        "pipeline-ready": Ready(2, 17, 850, BLOB, 407_080, 50, 0.09, BLOB, 203_540, 0.25),
        "pipeline-ready-shortest": Ready(0),
        "pipeline-elsewhere": Elsewhere(3, AUTHOR),
    },
    "parameter_server": {
        "parameter-server-servers": Servers(2, AUTHOR, 17, (AUTHOR, bytes(32), AUTHOR, AUTHOR)),
        "parameter-server-grad": Grad(
            2, 17, 3, 12, 11, ShardBlob(BLOB, 101_770), ShardBlob(BLOB, 101_771), 1600
        ),
        "parameter-server-grad-shortest": Grad(2, 17, 0, 12, 0),
        "parameter-server-params": Params(2, 17, 3, 12, 11, ShardBlob(BLOB, 101_770)),
        "parameter-server-silent": Silent(2, 17, (0, 3)),
    },
    "polytope": {
        "polytope-chain": Chain(AUTHOR, 17, 3, 4, BLOB, 407_080, (Met(AUTHOR, 0.25), Met(bytes(32), 0.5))),
        "polytope-chain-shortest": Chain(AUTHOR, 17, 0, 1, BLOB, 407_080),
    },
    "restart": {},
}
"""The private messages of each strategy."""


def codec(strategy: str = "restart") -> MessageCodec:
    return MessageCodec(load(strategy).messages)


def add(name: str, message: Message, known: MessageCodec) -> None:
    """Write an envelope unless its file exists."""
    path = FOLDER / f"{name}.bin"
    if not path.exists():
        path.write_bytes(Sealer(SimSigner(AUTHOR), SWARM, known, BOOT).seal(message).raw)


def main() -> None:
    for name, message in STATEMENTS.items():
        add(name, message, codec())
    for name, message in messages().items():
        add(name, message, codec())
    for strategy, examples in STRATEGIES.items():
        for name, message in examples.items():
            add(name, message, codec(strategy))


if __name__ == "__main__":
    main()
