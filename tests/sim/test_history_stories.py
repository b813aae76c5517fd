"""Connected members of `diloco` have one history, and are told what is so."""

import pytest
from msgspec.structs import replace

from p2ptrain.coordination.delivery import ADVICE, Cause
from p2ptrain.protocol.types import short
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco import recovery
from p2ptrain.strategies.diloco.history.election import AWAIT_FOUNDER_S, Election
from p2ptrain.strategies.diloco.history.following import Following
from tests.helpers import first_of
from tests.sim.days import claim, count, small_run, standing, view
from tests.sim.history_stories import HistoryStory, tell
from tests.sim.timetable import members, online


@pytest.mark.parametrize("seed", first_of(range(1, 41), 3))
def test_a_story_ends_with_one_history(seed):
    tell(seed)


def test_friends_who_cannot_reach_the_founder_yet_wait_for_its_weights():
    story = HistoryStory(1, [2, 4, 6])
    story.hide_founder(50)
    story.wait(30)
    assert [view(host).activity for host in story.members[1:]] == ["waiting for the swarm's weights"] * 3
    story.check_united()
    assert not any(count(host, "called_over") for host in story.members)


def test_a_newcomer_trains_if_the_server_has_no_weights_and_the_founder_is_gone():
    story = HistoryStory(1, [30])
    story.wait(1)
    story.members[0].crash()
    story.wait(60 + AWAIT_FOUNDER_S)
    assert story.members[1].learner.step > 0


@pytest.fixture
def impatient(monkeypatch):
    """Friends begin a history of their own, as those of earlier versions do."""
    monkeypatch.setattr(Election, "awaits_first_weights", lambda _: False)


def split():
    """Return a story in which three friends have trained far more than the founder, to the same loss."""
    story = HistoryStory(1, [2, 4, 6])
    story.part(story.members[1:], 300)
    return story


def test_two_histories_with_the_same_loss_become_the_founders(impatient):
    story = split()
    story.check_united()
    assert view(story.members[0]).lost_steps < 20
    assert all(view(host).lost_steps > 50 for host in story.members[1:])


def test_a_history_with_a_clearly_lower_loss_is_not_given_up(impatient):
    story = HistoryStory(1, [2, 4, 6], is_flat=False)
    story.members[0].step_s = 15.0
    story.part(story.members[1:], 300)
    story.check_united()
    assert all(view(host).lost_steps < 30 for host in story.members[1:])


@pytest.mark.parametrize("hasty", [[1], [1, 2]])
def test_strangers_unite_without_a_trusted_member(hasty):
    story = HistoryStory(1, [2, 4, 6], server=0.0, steps=4000)
    for host in story.members:
        host.settings[0] = replace(host.settings[0], trusted=())
    for number in hasty:
        story.members[number].step_s = 0.2
    story.part([story.members[number] for number in hasty], 200)
    story.check_united()


def test_all_are_told_of_a_split_that_lasts(impatient, monkeypatch):
    monkeypatch.setattr(Following, "call_over", lambda *_: None)
    story = split()
    story.wait(150)
    for host in story.world.honest:
        assert host.node.warnings()[0].startswith("the swarm is split"), host.number
        assert host.node.context.shared_state.kept is None
    leader = engine_of(story.members[1]).record.author
    assert all(f"swarm revoke {short(leader)}`" in host.node.warnings()[0] for host in story.world.honest)
    assert not any(host.node.context.shared_state.reached_server for host in story.members[1:])


def test_one_stranger_cannot_call_a_group_back_to_less_work():
    story = HistoryStory(1, [2, 4, 6], server=0.0, steps=4000)
    story.wait(200)
    story.members[0].crash()
    story.wait(60)
    leader = engine_of(story.members[1]).record.author
    liar, *_ = (host for host in story.members[1:] if host.peer != leader)
    honest = [host for host in story.members[1:] if host is not liar]
    before = min(map(standing, honest))
    claim(liar, 32)
    for _ in range(10):
        story.wait(20)
        engine_of(liar).following.call_over(leader)
    assert any(count(host, "called_over") for host in honest)
    assert min(map(standing, honest)) > before
    assert max(view(host).lost_steps for host in honest) < 20


@pytest.mark.parametrize("allows_noise", [True, False])
def test_the_noise_of_local_weights_is_no_reason_for_a_probation(allows_noise, monkeypatch):
    if not allows_noise:
        monkeypatch.setattr(recovery, "LOCAL_NOISE", 0.0)
    story = HistoryStory(1, [400, 400])
    for host in story.members[1:]:
        host.learner.noise = 0.035
    story.wait(1100)
    assert any(count(host, "probation_began") for host in story.members) != allows_noise


@pytest.mark.parametrize(
    ("members", "noise", "is_sound"), [(12, 0.07, True), (12, 0.11, False), (4, 0.07, False)]
)
def test_a_larger_group_has_noisier_local_weights(members, noise, is_sound):
    story = HistoryStory(1, [2] * (members - 1), steps=4000)
    story.wait(400)
    story.members[-1].learner.noise = noise
    story.wait(600)
    assert bool(count(story.members[-1], "probation_began")) != is_sound


def test_a_member_with_two_steps_a_minute_is_told_that_it_is_slow():
    run = small_run([online(members(0, to=2), hours=(0, 0.5))])
    for host in run.members:
        host.step_s = 0.3
    slow = run.until(0.05).members[2]
    slow.trainer.whole_step_s = 30.0
    slow.node.strategy._run._stats._scales = False  # as if its batch could shrink no further
    (warning,) = run.until(0.15).members[2].node.warnings()
    assert ADVICE[Cause.SLOW].reason in warning
    assert not run.members[0].node.warnings()
