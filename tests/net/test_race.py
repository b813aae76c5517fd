"""Racing attempts in virtual time: start times, the winner, and cleanup."""

import asyncio

import pytest

from p2ptrain.net.reach.connector import race
from tests.net.virtual import run

STAGGER_S = 0.3


class Attempts:
    """Scripted attempts, each a duration and an optional error, with a record of their outcomes."""

    def __init__(self, *attempts: tuple[float, BaseException | None]) -> None:
        self.started: list[float] = []
        self.cancelled: list[int] = []
        self.errors: list[OSError] = []
        self.discarded: list[int] = []
        self._attempts = attempts

    async def _attempt(self, number: int, takes_s: float, outcome: BaseException | None) -> int:
        self.started.append(round(asyncio.get_running_loop().time(), 6))
        try:
            await asyncio.sleep(takes_s)
        except asyncio.CancelledError:
            self.cancelled.append(number)
            raise
        if outcome:
            raise outcome
        return number

    async def run(self) -> int | None:
        starts = [
            lambda number=number, one=one: self._attempt(number, *one)
            for number, one in enumerate(self._attempts)
        ]
        return await race(starts, STAGGER_S, self.errors.append, self.discarded.append)


def refused() -> OSError:
    return ConnectionRefusedError(111, "refused")


def test_each_starts_later_than_the_one_before_and_the_first_to_finish_wins():
    attempts = Attempts((9.0, None), (0.5, None), (9.0, None), (9.0, None))
    assert run(attempts.run()) == 1
    assert attempts.started == [0.0, 0.3, 0.6]
    assert attempts.cancelled == [0, 2]


def test_a_failure_starts_the_next_at_once():
    attempts = Attempts((0.1, refused()), (0.05, refused()), (9.0, None), (0.1, None))
    assert run(attempts.run()) == 3
    assert attempts.started == [0.0, 0.1, 0.15, 0.45]
    assert len(attempts.errors) == 2


def test_a_fast_attempt_runs_alone():
    attempts = Attempts((0.29, None), (0.0, None))
    assert run(attempts.run()) == 0
    assert attempts.started == [0.0]


def test_all_fail():
    attempts = Attempts((0.4, refused()), (0.4, TimeoutError()))
    assert run(attempts.run()) is None
    assert [type(error) for error in attempts.errors] == [ConnectionRefusedError, TimeoutError]


def test_none_at_all():
    assert run(Attempts().run()) is None


def test_the_earlier_wins_a_tie_and_the_other_is_discarded():
    attempts = Attempts((0.6, None), (0.3, None))
    assert run(attempts.run()) == 0
    assert attempts.discarded + attempts.cancelled == [1]


def test_an_unexpected_error_ends_the_race():
    attempts = Attempts((9.0, None), (0.1, ZeroDivisionError()))
    with pytest.raises(ZeroDivisionError):
        run(attempts.run())
    assert attempts.cancelled == [0]


def test_a_race_that_is_cancelled_leaves_nothing_behind():
    attempts = Attempts((9.0, None), (9.0, None))

    async def cut_short() -> int:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await attempts.run()
        return len(asyncio.all_tasks())

    assert run(cut_short()) == 1
    assert attempts.cancelled == [0, 1]


def test_a_loser_that_succeeds_while_it_is_cancelled_is_discarded():
    discarded: list[str] = []

    async def stubborn() -> str:
        try:
            await asyncio.sleep(9)
        except asyncio.CancelledError:
            return "late"
        return "on time"

    async def quick() -> str:
        return "quick"

    async def both() -> str | None:
        return await race([stubborn, quick], STAGGER_S, lambda _: None, discarded.append)

    assert run(both()) == "quick"
    assert discarded == ["late"]


async def test_a_winner_is_discarded_if_the_race_is_cancelled_while_the_losers_end():
    discarded = []

    async def wins():
        await asyncio.sleep(0)
        return "socket"

    async def loses():
        try:
            await asyncio.Event().wait()
        finally:
            racing.cancel()

    racing = asyncio.create_task(race([loses, wins], 0.0, discard=discarded.append))
    with pytest.raises(asyncio.CancelledError):
        await racing
    assert discarded == ["socket"]
