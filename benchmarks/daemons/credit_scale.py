"""Measures the credit table of 10,000 members: `python -m benchmarks.daemons.credit_scale`."""

import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click
import psutil

from benchmarks.store import store
from lab.sim.credit import codec_of
from p2ptrain.home.credit_files import CreditFiles
from p2ptrain.home.swarms import Swarms
from p2ptrain.membership.credit.records import (
    BOOTSTRAP_BYTES_MAX,
    TOTAL,
    WEEKS_MAX,
    CreditRecord,
    CreditStore,
    Receipt,
    Tally,
    week_of,
)
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.host import peer_number


@contextmanager
def timed(what: str) -> Iterator[None]:
    began = time.process_time()
    yield
    store({"what": what, "cpu_s": round(time.process_time() - began, 2)})


def main(path: Path) -> None:
    me, at = Identity.create(), int(wall_clock().timestamp())
    folder = Swarms(path).create(Manifest(name="large", task="toy"), me, 0)
    files, chain, credit = (
        CreditFiles(folder, me, click.echo),
        folder.membership().chain,
        CreditStore(BOOTSTRAP_BYTES_MAX),
    )
    tally = Tally(10**8, 10**8, 10**8, 10**10)
    periods = [TOTAL, *(week_of(at) - ago for ago in range(WEEKS_MAX))]
    tallies, trained = dict.fromkeys(periods, tally), dict.fromkeys(periods, 10**9)
    signed = [files.codec.sign(Receipt(me.peer, chain, at, peer_number(n), tallies)) for n in range(1000)]
    with timed("verifying 1,000 real receipts (a record costs four)"):
        for raw in signed:
            files.codec.open_receipt(raw)
    witnesses, before = [codec_of(peer_number(n)) for n in range(3)], psutil.Process().memory_info().rss
    for peer in map(peer_number, range(3, 10_003)):
        receipts = tuple(one.sign(Receipt(one.me, chain, at, peer, tallies)) for one in witnesses)
        raw = codec_of(peer).sign(
            CreditRecord(peer, chain, at, 1, trained=trained, sent=trained, receipts=receipts)
        )
        credit.learn(witnesses[0].open_record(raw))
    grown = psutil.Process().memory_info().rss - before
    store({"records": len(credit.records), "bytes_each": len(raw), "memory_mb": round(grown / 1e6)})
    with timed("ranking"):
        credit.table(at)
    with timed("saving"):
        files.save_records(credit.records.values())
    with timed("loading"):
        CreditStore(BOOTSTRAP_BYTES_MAX, saved=files.records())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        main(Path(name))
