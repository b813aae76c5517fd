"""A node and its trainer: pauses, deaths, checkpoints, and the end of training."""

import math

import pytest

from p2ptrain.coordination.contract import Context, Event
from p2ptrain.node import checkpoints
from p2ptrain.node.ending.weight_evaluator import TAG as END_TAG
from p2ptrain.node.lifecycle import TEST_TAG, State
from p2ptrain.node.node import schedule_checkpoint
from p2ptrain.protocol import limits
from p2ptrain.protocol.effects import (
    OWN,
    Adopt,
    Checkpoint,
    Combine,
    Effect,
    Evaluate,
    Finish,
    Fresh,
    Halt,
    Note,
    Publish,
    Send,
    SendReport,
    SetTimer,
    Sign,
    Split,
    Train,
)
from p2ptrain.protocol.inputs import (
    Evaluated,
    LearnFailed,
    Paused,
    Resumed,
    Saved,
    Started,
    TimerFired,
    Trained,
    TrainerLost,
    TrainerReady,
)
from p2ptrain.protocol.messages import Contact, Contacts, MemberStatus, Message, Report
from p2ptrain.protocol.types import PeerId
from tests.helpers import LOSS, NOW, READY, TRAINED, Author, Scripted, Table, notes, offer, only, peer

ME, ANNA, BERT = 1, 2, 3


class Ping(Message, frozen=True):
    """A message of a strategy."""


def trains_on(ctx: Context, event: Event) -> list[Effect]:
    return [Train(50)] if isinstance(event, Trained) else []


def learning(effects: list[Effect]) -> list[Effect]:
    return [e for e in effects if isinstance(e, Train | Fresh | Adopt | Combine | Publish | Evaluate)]


# -- pausing ---------------------------------------------------------------------------------------


def test_a_pause_halts_and_saves() -> None:
    table = Table(Scripted(start=[Train(50)], keeps=b"memory"))
    table.feed(READY)
    assert table.feed(Paused("on battery")) == [
        Note("paused", {"reason": "on battery"}),
        Halt(),
        Checkpoint(b"memory"),
    ]
    assert table.node.state is State.PAUSED


def test_pausing_and_resuming_are_announced() -> None:
    """Peers that wait for this node need to know."""
    table = Table(Scripted(start=[SendReport(Report(1, 32, 0.5))]))
    table.feed(READY)
    for event, paused in ((Paused("on battery"), True), (Resumed(), False)):
        (sign,) = only(Sign, table.feed(event))
        assert sign.statement == Report(1, 32, 0.5, paused=paused)
        sent = only(Send, table.feed(table.signed(sign.statement)))
        assert {send.to for send in sent} == {peer(ANNA), peer(BERT)}


def test_a_paused_node_does_no_work_for_others() -> None:
    table = Table(Scripted(answer=lambda ctx, event: [Publish("swap")]), messages=(Ping,))
    anna = Author(ANNA, private=(Ping,))
    table.feed(READY)
    assert only(Publish, table.feed(anna.sends(Ping()))) == [Publish("swap")]
    table.feed(Paused("a game runs"))
    assert table.feed(anna.sends(Ping())) == []


def test_a_paused_peer_is_not_a_partner() -> None:
    found: list[list[PeerId]] = []
    table = Table(Scripted(answer=lambda ctx, _: found.append(ctx.partners()) or []))
    anna = Author(ANNA)
    table.feed(READY, anna.news(anna.says(Report(1, 32, 0.5, paused=True))), NOW)
    table.feed(anna.news(anna.says(Report(1, 32, 0.5))), NOW)
    assert found[-2:] == [[peer(BERT)], sorted([peer(ANNA), peer(BERT)])]


@pytest.mark.parametrize(
    ("state", "has_reported", "is_partner"),
    [
        ("starting", False, True),
        ("paused", False, False),
        ("paused", True, True),
        ("other_code", True, False),
    ],
)
def test_a_peer_without_a_trainer_is_not_a_partner(state: str, has_reported: bool, is_partner: bool) -> None:
    table, anna = Table(), Author(ANNA)
    contact = anna.says(Contact(b"member", status=MemberStatus(state)))
    table.feed(READY, anna.sends(Contacts((contact.raw,))))
    if has_reported:
        table.feed(anna.news(anna.says(Report(1, 32, 0.5))))
    assert table.node.context.is_partner(peer(ANNA)) is is_partner


def test_training_requested_in_a_pause_starts_after_it() -> None:
    table = Table(Scripted(start=[Train(50)], answer=trains_on))
    table.feed(READY, Paused("on battery"))
    assert only(Train, table.feed(Trained(7, 224, 0.5, 0.1))) == []
    assert only(Train, table.feed(Resumed())) == [Train(50)]
    assert table.node.state is State.TRAINING
    assert only(Train, table.feed(Resumed())) == []


def test_a_node_that_starts_paused_trains_only_after_the_pause() -> None:
    table = Table(Scripted(start=[Train(50)]))
    assert only(Train, table.feed(Started(), Paused("at night only"), READY)) == []
    assert table.node.state is State.PAUSED
    assert only(Train, table.feed(Resumed())) == [Train(50)]


def test_a_pause_that_ends_before_the_trainer_is_ready_delays_nothing() -> None:
    table = Table(Scripted(start=[Train(50)]))
    assert only(Train, table.feed(Paused("short"), Resumed())) == []
    assert only(Train, table.feed(READY)) == [Train(50)]


def test_a_second_reason_for_the_pause_is_the_one_shown() -> None:
    table = Table()
    table.feed(READY, Paused("on battery"), Paused("a game runs", "when it ends"))
    view = table.node.view(0.0)
    assert (view.reason, view.until) == ("a game runs", "when it ends")
    table.feed(Resumed())
    assert table.node.view(0.0).reason == "with 2 other peers"


def test_a_finished_node_has_nothing_to_pause_and_says_why_it_is_done() -> None:
    table = Table(Scripted(start=[Finish("all steps done")]), others=())
    table.feed(READY, Paused("on battery"))
    assert (table.node.state, table.node.view(0.0).reason) == (State.FINISHED, "all steps done")


# -- a trainer that dies ---------------------------------------------------------------------------


def test_a_lost_trainer_is_explained_and_its_strategy_starts_again_from_memory() -> None:
    first, second = Scripted(start=[Train(50)]), Scripted(start=[Train(30)])
    table = Table(first, second)
    table.feed(READY)
    assert notes(table.feed(TrainerLost("out of memory", 5.0))) == ["trainer_lost"]
    assert table.node.state is State.RECOVERING
    table.feed(TRAINED, NOW)
    assert first.seen == [], "the old strategy gets no more events"
    effects = table.feed(TrainerReady(40, 1280, 8, 64, b"kept"))
    assert (second.resumed_from, only(Train, effects)) == (b"kept", [Train(30)])
    assert table.node.state is State.TRAINING
    assert table.node.view(0.0).step == 40


def test_postponed_training_is_dropped_with_the_trainer() -> None:
    table = Table(Scripted(start=[Train(50)]), Scripted(start=[Train(30)]))
    table.feed(Paused("on battery"), READY, TrainerLost("killed", 5.0))
    assert only(Train, table.feed(Resumed())) == []
    assert only(Train, table.feed(READY)) == [Train(30)]


def test_a_trainer_that_comes_back_in_a_pause_waits_for_its_end() -> None:
    table = Table(Scripted(start=[Train(50)]), Scripted(start=[Train(30)]))
    assert only(Train, table.feed(READY, Paused("on battery"), TrainerLost("killed", 5.0), READY)) == [
        Train(50)
    ]
    assert table.node.state is State.PAUSED
    assert only(Train, table.feed(Resumed())) == [Train(30)]


def test_a_trainer_that_comes_back_after_the_end_touches_nothing() -> None:
    """Requests from peers must not change the weights or the checkpoint."""
    table = Table(
        Scripted(start=[Finish("done")], keeps=b"result"),
        Scripted(start=[Train(50)], answer=trains_on),
        others=(),
    )
    table.feed(READY, TrainerLost("killed", 5.0))
    effects = table.feed(READY, TRAINED, NOW, TimerFired(checkpoints.CHECKPOINT_TIMER))
    assert learning(effects) == [Evaluate(TEST_TAG, (OWN,), Split.TEST)], "only the result is measured"
    assert only(Checkpoint, effects) == []
    assert table.node.state is State.FINISHED


def test_a_finished_node_releases_its_trainer_when_idle() -> None:
    def answer(_: Context, event: Event) -> list[Effect]:
        asks = isinstance(event, TimerFired)
        return [Send(peer(ANNA), Ping()), Evaluate("late", (OWN,))] if asks else []

    strategy = Scripted(start=[Finish("done")], answer=answer)
    table = Table(strategy, others=())
    table.feed(READY)
    measured = Evaluated(TEST_TAG, *LOSS[1:])
    assert not table.node.trainer_lifetime.can_stop(1000.0), "the result is neither measured nor saved"
    table.feed(measured, Saved(0, 0.1), NOW, at=50.0)
    assert not table.node.trainer_lifetime.can_stop(60.0), "a late peer used it"
    assert table.node.trainer_lifetime.can_stop(110.0)
    effects = table.feed(TrainerLost("stopped to free memory", 0.0), NOW, at=111.0)
    assert (only(Send, effects), learning(effects)) == ([Send(peer(ANNA), Ping())], [])
    assert isinstance(strategy.seen[-1], LearnFailed)
    assert (table.node.state, table.node.view(111.0).test_loss) == (State.FINISHED, 0.5)


def test_a_trainer_failure_is_logged_and_reaches_the_strategy() -> None:
    strategy = Scripted()
    table = Table(strategy)
    table.feed(READY)
    assert notes(table.feed(LearnFailed("keep", "no space left on device"))) == ["learn_failed"]
    assert strategy.seen == [LearnFailed("keep", "no space left on device")]


# -- saving ----------------------------------------------------------------------------------------


def test_saving_takes_a_bounded_share_of_the_time() -> None:
    table = Table(Scripted(keeps=b"memory"))
    assert SetTimer(checkpoints.CHECKPOINT_TIMER, checkpoints.CHECKPOINT_MIN_S) in table.feed(READY)
    assert table.feed(TimerFired(checkpoints.CHECKPOINT_TIMER)) == [Checkpoint(b"memory")]
    for took_s, wait_s in (
        (0.01, checkpoints.CHECKPOINT_MIN_S),
        (1.0, 50.0),
        (60.0, checkpoints.CHECKPOINT_MAX_S),
    ):
        assert SetTimer(checkpoints.CHECKPOINT_TIMER, pytest.approx(wait_s)) in table.feed(Saved(50, took_s))
    assert table.node.view(0.0).saved_step == 50


def test_checkpoints_get_rarer_while_the_trainer_keeps_running() -> None:
    timers = [schedule_checkpoint(0.5, trained_s) for trained_s in (0, 200, 3600)]
    assert timers == [SetTimer("checkpoint", wait_s) for wait_s in (25, 50, 100)]


def test_a_failed_checkpoint_is_retried() -> None:
    table = Table(Scripted(keeps=b"memory"))
    table.feed(READY, TimerFired(checkpoints.CHECKPOINT_TIMER))
    failed = table.feed(LearnFailed("checkpoint", "no space left on device"))
    assert SetTimer(checkpoints.CHECKPOINT_TIMER, checkpoints.CHECKPOINT_MAX_S) in failed


def test_a_memory_that_is_too_large_is_not_kept() -> None:
    table = Table(Scripted(keeps=bytes(limits.MEMORY_BYTES_MAX + 1)))
    table.feed(READY)
    assert table.feed(TimerFired(checkpoints.CHECKPOINT_TIMER)) == [Checkpoint(b"")]


# -- the end ---------------------------------------------------------------------------------------


def finishing(told: Report | None = None) -> Table:
    start: list[Effect] = [SendReport(told)] if told else []
    table = Table(
        Scripted(start=[*start, Train(50)], answer=lambda *_: [Finish("all done"), Train(50)], keeps=b"m"),
        others=(),
    )
    table.feed(READY)
    return table


@pytest.mark.parametrize(("error", "is_best"), [(0.01, True), (0.2, False)], ids=["clear", "chance"])
def test_the_last_report_has_the_loss_of_the_weights_that_are_tested(error: float, is_best: bool) -> None:
    best = offer(0.25)
    table = finishing(Report(50, 1600, 0.5, None, best))
    table.feed(TRAINED, Evaluated(END_TAG, (0.5,), (0,), (math.nan,), (0,), 9))
    compared = Evaluated(END_TAG, (0.5, 0.25), (0, 0), (math.nan,) * 2, (0, 1), 9, differences=(0, error))
    test = [Evaluate(TEST_TAG, (best.blob if is_best else OWN,), Split.TEST)]
    assert learning(table.feed(compared)) == test
    assert table.node.view(NOW).loss == (0.25 if is_best else 0.5)
    table.feed(TrainerLost("it was killed", 1.0))
    assert learning(table.feed(READY)) == test


def test_finishing_reports_saves_and_tests() -> None:
    report = Report(50, 1600, 0.5, None, offer(0.49))
    assert finishing(report).feed(TRAINED) == [
        Note("finished", {"reason": "all done"}),
        Halt(),
        Sign(Report(50, 1600, 0.5, None, offer(0.49), finished=True)),
        Checkpoint(b"m"),
        Evaluate(TEST_TAG, (OWN,), Split.TEST),
    ]


def test_the_result_on_the_test_split_is_shown_and_not_given_to_the_strategy() -> None:
    table = finishing()
    table.feed(TRAINED)
    effects = table.feed(Evaluated(TEST_TAG, (0.4,), (0.01,), (0.9,), (0.0,), 1000))
    assert effects == [Note("tested", {"loss": 0.4, "accuracy": 0.9})]
    view = table.node.view(0.0)
    assert (view.state, view.reason, view.test_loss, view.test_accuracy) == ("finished", "all done", 0.4, 0.9)


def test_a_finished_node_neither_trains_nor_finishes_again() -> None:
    table = finishing()
    table.feed(TRAINED)
    effects = table.feed(TRAINED, NOW, Resumed())
    assert only(Train, effects) == []
    assert notes(effects) == []


def test_later_reports_are_still_marked_finished() -> None:
    table = Table(
        Scripted(start=[Finish("done")], answer=lambda *_: [SendReport(Report(50, 1600, 0.5))]), others=()
    )
    assert only(Sign, table.feed(READY, NOW)) == [Sign(Report(50, 1600, 0.5, finished=True))]


def test_after_the_end_the_result_stays_on_offer() -> None:
    report = Report(50, 1600, 0.5, None, offer(0.25))
    table = finishing(report)
    table.feed(Started(), TRAINED, table.signed(Report(50, 1600, 0.5, None, offer(0.25), True)))
    (answer,) = only(Send, table.feed(Author(ANNA).news()))
    assert answer.to == peer(ANNA)


def test_a_node_may_finish_in_a_pause() -> None:
    table = Table(Scripted(answer=lambda *_: [Finish("reached elsewhere")]), others=())
    table.feed(READY, Paused("on battery"), NOW)
    assert table.node.state is State.FINISHED


def test_a_paused_node_with_partners_settles_its_result_after_the_pause() -> None:
    table = Table(Scripted(answer=lambda *_: [Finish("reached elsewhere")]))
    assert learning(table.feed(READY, Paused("on battery"), NOW)) == []
    assert table.node.state is State.PAUSED
    table.feed(Resumed())
    table.settle(0.5)
    assert table.node.state is State.FINISHED
