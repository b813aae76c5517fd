"""Credit for examples that passed spot checks: one judge's verdicts, and the receipts of several."""

from random import Random

import msgspec
import pytest

from lab.sim.credit import codec_of
from p2ptrain.cli.commands.credit import _show_own
from p2ptrain.display import formatting
from p2ptrain.display.svg import badge
from p2ptrain.membership.credit.passing import EXAMPLES, Passing
from p2ptrain.membership.credit.records import SIGNATURE_BYTES, TOTAL, CreditStore, Tally
from p2ptrain.membership.credit.table import CreditTotals, OwnCredit
from p2ptrain.protocol import inputs
from p2ptrain.protocol.effects import Pull
from p2ptrain.protocol.shared_effects import WHOLE, Aggregate, Apply, LocalChange
from p2ptrain.protocol.spot_check import Vouch, Work
from p2ptrain.protocol.types import peer_text
from tests.unit.membership.receipts import BLOB, ME, A, B, C, D, E, F, Swarm, receipt, record, store_of

OWN = 2.5, 80


def passed(scores, claims=lambda _: 10):
    """Return the examples that pass with one check of four examples in every 20 rounds."""
    passing, position, total = Passing(0), 0, 0
    for number in range(20 * len(scores)):
        position += claims(number)
        passing.claim(position, 8 * claims(number))
        if number % 20 == 10:
            passing.judge(scores[number // 20], 4, 80, OWN)
        total += passing.take_passed()
    return total


def verdicts(mean, *, size=80, own=OWN, count=500):
    """Return those of as many judges, each on a new member. The controls' noise is in a whole check."""
    rng, found = Random(1), []
    for _ in range(count):
        passing = Passing(0)
        for _ in range(EXAMPLES):
            if passing.judge(rng.gauss(mean, 0.65), 4, size, own):
                break
        found.append(passing.passes)
    return found


def test_weak_scores_add_up_and_chance_does_not():
    rng = Random(1)
    honest, idle = ([rng.gauss(mean, 0.6) for _ in range(500)] for mean in (2.4, 0.0))
    assert passed(honest) > 0.97 * 100_000
    assert passed(idle) == 0
    assert verdicts(1.3).count(True) >= 495
    assert verdicts(0.0) == [False] * 500


def test_a_large_update_may_score_less_and_gains_nothing_by_it():
    assert verdicts(0.75, size=320, own=(1.5, 80)).count(True) >= 495
    assert True not in verdicts(0.0, size=10**6, own=(1.5, 80))


def test_nobody_fails_where_the_judge_would():
    assert verdicts(0.0, own=(0.6, 80), count=20) == verdicts(0.0, own=None, count=20) == [None] * 20


def test_a_clear_verdict_passes_the_work_before_it_and_buys_little_time():
    assert passed([3.5] * 4) == 800
    assert passed([3.5] * 4 + [0.0] * 50) < 200 * 9


def test_claims_between_checks_cannot_be_much_larger():
    assert passed([3.5] * 5, lambda number: 10 if number % 20 else 10**6) <= 2 * 1000


def test_no_position_counts_twice_and_no_gap_counts():
    standing = Passing(100)
    claims = (130, 80), (110, 80), (130, 80), (150, 80), (900, 80)
    assert [standing.claim(*one) for one in claims] == [30, 0, 0, 20, 80]


def vouch(swarm, judge, examples, waiting=0):
    swarm.feed(judge, inputs.TimerFired(""), Vouch((Work(ME, examples, waiting),)))


def test_three_judges_confirm_work_and_late_ones_add_nothing():
    swarm = Swarm()
    swarm.work(10, A, B, C)
    for judge in (A, B, C, D, E, F):
        vouch(swarm, judge, 0, 100)
    for judge, expected in ((A, 0), (B, 0), (C, 100), (D, 100), (E, 100), (F, 100)):
        vouch(swarm, judge, 100)
        assert swarm.ask(A, B, C, D, E, F).total.checked == expected


def test_new_judges_continue_the_total():
    swarm = Swarm()
    for judges in ((A, B, C), (D, E, F)):
        swarm.work(10, *judges)
        for judge in judges:
            vouch(swarm, judge, 100)
        row = swarm.ask(*judges)
    assert [one.checked for one in (row.total, *row.weeks.values())] == [200, 200]


def test_checked_work_decides_the_rank_and_is_shown_in_tokens(capsys):
    idle, busy = Tally(9000, 9000, 9000), Tally(1000, 1000, 1000, 0, 50_000)
    store = CreditStore(2**20, example_tokens=64)
    for member, tally in ((ME, idle), (A, busy)):
        raw = record(member, *(receipt(judge, member, tally) for judge in (B, C, D)))
        store.learn(codec_of(ME).open_record(raw))
    first, second = store.table(0).rows
    assert (first.peer, formatting.checked(second.total)) == (peer_text(A), "0")
    assert "3.2 million tokens checked" in badge(first, "swarm")
    assert formatting.credit(OwnCredit(row=first), facts_max=1) == "3.2 million tokens checked"
    _show_own(OwnCredit(row=first), {"checked": formatting.checked})
    assert capsys.readouterr().out.split()[2:3] == ["checked"]


def test_other_swarms_keep_their_formats():
    raw = receipt(A, tally=Tally(1, 2, 3, 4))
    assert msgspec.msgpack.decode(raw[SIGNATURE_BYTES:])[-1] == {TOTAL: [1, 2, 3, 4]}
    assert store_of(record(ME, raw)).table(0).rows[0].total.checked == 0
    assert msgspec.convert({"examples": 1, "training_s": 2}, CreditTotals) == CreditTotals(1, 0, 0, 2)


@pytest.mark.parametrize(
    ("effect", "used", "is_taken_in"),
    [
        (Aggregate("m", 0, (0, WHOLE), ((1, BLOB),)), (0,), True),
        (Aggregate("m", 0, (0, WHOLE), ((1, BLOB),)), (), False),
        (Apply("a", 0, (((0, WHOLE), BLOB),), 1.0, 0.5, LocalChange.SENT, b""), (), True),
        (Apply("a", 0, (((0, WHOLE), BLOB),), 1.0, 0.5, LocalChange.DROP, b""), (), False),
    ],
)
def test_pieces_are_taken_in_when_they_are_used(effect, used, is_taken_in):
    swarm = Swarm()
    swarm.feed(A, inputs.TimerFired(""), Pull(BLOB, 64, (ME,), 1.0))
    swarm.feed(A, inputs.Pulled(BLOB), effect)
    swarm.feed(A, inputs.Encoded("m", (), used))
    assert swarm.members[A].notices == {ME: is_taken_in}
    assert swarm.ask(A).total.served_bytes == 64
