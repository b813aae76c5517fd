"""The state table is complete and has no dead ends."""

import pytest

from p2ptrain.node.lifecycle import TRANSITIONS, State, Trigger, next_state


def reachable(state: State) -> set[State]:
    found, waiting = {state}, [state]
    while waiting:
        for after in TRANSITIONS[waiting.pop()].values():
            if after not in found:
                found.add(after)
                waiting.append(after)
    return found


def test_every_state_has_its_row() -> None:
    assert set(TRANSITIONS) == set(State)


def test_every_trigger_is_used() -> None:
    assert {trigger for row in TRANSITIONS.values() for trigger in row} == set(Trigger)


def test_every_state_can_be_reached() -> None:
    assert reachable(State.STARTING) == set(State)


@pytest.mark.parametrize("state", [state for state in State if state is not State.LEFT])
def test_a_node_can_leave_from_any_state(state: State) -> None:
    assert next_state(state, Trigger.LEAVE) is State.LEFT


@pytest.mark.parametrize("state", [State.STARTING, State.TRAINING, State.PAUSED, State.RECOVERING])
def test_an_unfinished_node_can_return_to_training(state: State) -> None:
    assert State.TRAINING in reachable(state)
    assert State.FINISHED in reachable(state)


@pytest.mark.parametrize("trigger", Trigger)
def test_having_left_is_final(trigger: Trigger) -> None:
    assert next_state(State.LEFT, trigger) is State.LEFT


@pytest.mark.parametrize("trigger", [trigger for trigger in Trigger if trigger is not Trigger.LEAVE])
def test_having_finished_is_only_followed_by_leaving(trigger: Trigger) -> None:
    assert next_state(State.FINISHED, trigger) is State.FINISHED


def test_a_pause_lasts_until_resumed() -> None:
    for trigger in (Trigger.TRAINER_READY, Trigger.TRAINER_LOST, Trigger.PAUSE):
        assert next_state(State.PAUSED, trigger) is State.PAUSED


@pytest.mark.parametrize("state", State)
def test_each_state_is_one_word(state: State) -> None:
    assert str(state).isalpha()
    assert str(state) == str(state).lower()
