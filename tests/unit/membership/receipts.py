"""Members, receipts and records for tests of credit."""

from lab.sim.credit import HUGE, MONDAY, codec_of
from p2ptrain.membership.credit.collector import CreditCollector, ReceiptBook, SavedCredit
from p2ptrain.membership.credit.records import TOTAL, CreditRecord, CreditStore, Receipt, Tally
from p2ptrain.membership.credit.table import CreditRow
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Adopt, Effect, Fetch
from p2ptrain.protocol.types import PeerId
from p2ptrain.sim.host import peer_number

PEERS = ME, A, B, C, D, E, F = [peer_number(number) for number in range(7)]

BLOB = "b" * 64


class Swarm:
    def __init__(self, blob_bytes: int = 64) -> None:
        self.now = 0
        self.members = {
            peer: CreditCollector(
                ReceiptBook(codec_of(peer), SavedCredit()),
                CreditStore(2**20),
                None,
                lambda: MONDAY + self.now,
            )
            for peer in PEERS
        }
        for peer in PEERS:
            self.feed(peer, inputs.TrainerReady(0, 0, 8, blob_bytes))
            self.members[peer].book.count(MONDAY, sent_bytes=1000)

    def feed(self, peer: PeerId, event: inputs.Input, *effects: Effect) -> None:
        self.members[peer].observe(self.now, event, list(effects))

    def fetch(self, peer: PeerId, author: PeerId, blob: str, *effects: Effect) -> None:
        self.feed(peer, inputs.TimerFired(""), Fetch(blob, 64, (author,), 1.0))
        self.feed(peer, inputs.Fetched(blob, author), *effects)

    def ask(self, *witnesses: PeerId, me: PeerId = ME) -> CreditRow:
        member = self.members[me]
        for peer in witnesses:
            member.on_reply(peer, self.members[peer].reply(self.now, me, member.record(), is_connected=True))
        member.record()
        return member.view(self.now).row

    def work(self, seconds: int, *witnesses: PeerId, me: PeerId = ME) -> CreditRow:
        self.ask(*witnesses, me=me)
        self.now += seconds
        for peer in PEERS:
            self.feed(peer, inputs.Trained(self.now, 10 * self.now, 1.0, seconds))
        self.fetch(witnesses[0], me, blob := f"{self.now:064}", Adopt("", blob))
        return self.ask(*witnesses, me=me)


def receipt(author: PeerId, origin: PeerId = ME, tally: Tally = HUGE) -> bytes:
    return codec_of(author).sign(Receipt(author, b"", MONDAY, origin, {TOTAL: tally}))


def record(author: PeerId, *receipts: bytes, serial: int = 1, hidden: bool = False) -> bytes:
    made = CreditRecord(
        author, b"", MONDAY, serial, hidden=hidden, trained={TOTAL: 10**15}, receipts=receipts
    )
    return codec_of(author).sign(made)


def store_of(*records: bytes, bytes_max: int = 2**20) -> CreditStore:
    store = CreditStore(bytes_max, boot=1)
    for raw in records:
        store.learn(codec_of(ME).open_record(raw))
    return store
