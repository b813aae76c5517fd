"""The swarm's curve and roster: what they keep, and what others cannot do to them."""

import msgspec
import pytest

from p2ptrain.control.run import Account, Member, RunPoint, RunRollback
from p2ptrain.daemon.reporting.run_status import curve, exchange, roster
from p2ptrain.display import curve as display_curve
from p2ptrain.display import curve_svg
from p2ptrain.display import roster as display_roster
from p2ptrain.home import account as home_account
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.messages import decode
from p2ptrain.protocol.types import peer_text


def point(work, loss=3.0, time=None, stage=1):
    return RunPoint(work if time is None else time, stage, work, loss)


def works(one):
    return [each.work for each in one.points]


def member(number, **fields):
    return Member(peer=peer_text(number.to_bytes(32)), **fields)


def test_a_long_curve_keeps_its_beginning_its_end_and_even_spans():
    long = curve.Curve(1, (), ())
    for work in range(3000):
        long.add(point(work))
    assert works(long) == [*range(0, 2999, 32), 2999]
    assert len(curve.Curve(2, long.points, ()).points) <= curve.PAST_POINTS_MAX + 1


def test_what_a_rollback_has_given_up_does_not_come_back_from_others():
    before = [point(work) for work in (0, 100, 200)]
    own = curve.Curve(1, before, ())
    own.roll_back([RunRollback(250, 1, 100, 100, True)])
    own.fill(before)
    own.add(point(150, time=300))
    assert works(own) == [0, 100, 150]


def test_others_points_fill_only_gaps_that_their_time_fits():
    own = curve.Curve(1, [point(100), point(200)], ())
    own.fill([point(0), point(100, loss=0.1), point(150), point(160, time=90), point(5, stage=2)])
    assert own.points == tuple(map(point, (0, 100, 150, 200)))


def test_a_low_count_cuts_the_curve_only_if_it_lasts():
    own = curve.Curve(1, [point(0), point(500)], ())
    own.add(point(10, time=90_000))
    assert works(own) == [0, 500]
    own.add(point(20, time=91_000))
    assert works(own) == [0, 20]
    own.add(point(5, time=91_001))
    assert works(own) == [0, 5], "a count that falls while it is watched is believed at once"


def test_a_newcomers_first_loss_and_a_repeated_one_are_no_news():
    losses = curve.Losses()
    assert [losses.observe(one) for one in ({"a": 9.0}, {"a": 3.0}, {"a": 3.0, "b": 9.0})] == [
        False,
        True,
        False,
    ]
    assert losses.current == {"a": 3.0}


def test_many_new_identities_do_not_outvote_four_senior_members():
    assert curve.agreed([3.0] * 4 + [0.1] * 100) == curve.agreed([3.0, 9.0]) == 3.0


@pytest.mark.parametrize("losses", [(3.0, 3.0), (0.0, 0.0), (1e30, -1e30), (1.0, 1.0 + 1e-15)])
def test_odd_curves_are_drawn(losses):
    account = Account(curve=(point(0, losses[0]), point(2**62, losses[1], time=5)))
    assert "<polyline" in curve_svg.draw(account)


def test_stages_lie_side_by_side():
    account = Account(curve=(point(0), point(80), point(0, 2.0, stage=2), point(5, 2.5, stage=2)), stage=2)
    assert display_curve.layout(account) == ([[(0, 3), (80, 3)], [(80, 2), (85, 2.5)]], [(80, "stage 2")])
    assert display_curve.trend(account) == "loss 2.5, up from 2"


def test_hearsay_is_cleaned_bounded_and_never_about_oneself():
    own = roster.Roster(bytes(32), [member(0, name="me", samples=9999)])
    own.hear([member(at, name="\x1b", seen=9e9, is_online=True, samples=at) for at in range(300)], 50.0)
    own.thin(lambda peer: peer == (299).to_bytes(32))
    me, *others = own.members()
    assert (me.name, len(others)) == ("me", roster.AWAY_MAX - 2)
    assert {(one.name, one.seen, one.is_online) for one in others} == {("·", 50.0, False)}


def test_a_state_is_only_ever_shown_in_the_words_of_the_list():
    assert display_roster.described(member(1, state="/home/ann", is_online=True)) == "unknown"
    assert display_roster.described(member(1, state="no_device")) == "away: its GPU is missing"


@pytest.mark.parametrize(
    ("points", "away"), [([point(1, float("nan"))], []), ([point(-1)], []), ([], [Member(peer="!" * 52)])]
)
def test_a_malformed_past_is_refused(points, away):
    with pytest.raises(RemoteProtocolError):
        decode(msgspec.msgpack.encode(exchange.Past(1, points, (), away)), exchange.Past)


def test_a_missing_or_damaged_file_reads_as_an_empty_account(tmp_path):
    folder, account = SwarmFolder(tmp_path), Account(curve=(point(1),), members=(member(1),))
    assert home_account.read(folder) == Account()
    home_account.store(folder, account)
    assert home_account.read(folder) == account
    (tmp_path / home_account.FILE).write_bytes(b'{"curve": [\xff')
    assert home_account.read(folder) == Account()
