"""Friends solve one head from their summaries, whenever each of them comes."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from lab.whole.loop import HERE
from p2ptrain.control.api import PauseCommand
from p2ptrain.daemon.training import summaries as exchange
from p2ptrain.daemon.training.summaries import SummaryExchange
from p2ptrain.home import summaries
from p2ptrain.protocol.messages import Piece
from p2ptrain.protocol.summaries import Tuned
from p2ptrain.protocol.types import hash_blob, short
from p2ptrain.tasks.pictures.about import summary_bytes_max
from tests.whole.friends import FROZEN, OWN_FILES, SCHEMA, TUNED, check, inside

ALL = ["ann", "bob", "cem"]


async def together(friends, settings=FROZEN, **how):
    await friends.found(settings, **how)
    await friends.join("bob")
    await friends.join("cem")
    await friends.wait(10)
    await friends.finish(*ALL)


def test_one_person_solves_a_head_in_one_pass_and_a_restart_costs_none():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.finish("ann", most_s=10)
        assert (friends.head("ann"), await friends.warnings("ann")) == (["ann"], "")
        await friends["ann"].stop()
        await friends.visit("ann")
        assert friends.passes == [("ann", None)]
        assert friends.view("ann").step == 0

    check(story)


def test_friends_who_never_meet_get_the_head_of_those_who_do():
    async def story(friends):
        await friends.found(FROZEN, has_server=True)
        await friends.finish("ann")
        await friends["ann"].stop()
        assert [one.read_bytes() for one in friends["server"].folder.files.glob("?" * 64)] == [SCHEMA]
        await friends.visit("cem")
        await friends["server"].stop()
        friends["server"].start()
        for name in ("bob", "ann", "cem"):
            await friends.visit(name)
        assert [friends.head(one) for one in ALL] == [ALL] * 3
        assert len(friends.passes) == 3
        assert friends.view("cem").overall.members == 3

    check(story)


def test_a_friend_who_stops_the_moment_it_has_finished_leaves_its_rows_with_a_slow_server():
    download = SummaryExchange._download

    async def slowly(*what):
        await asyncio.sleep(5)
        await download(*what)

    async def story(friends):
        await friends.found(OWN_FILES | {"cluster_min": 5}, has_server=True, task="table", steps=20)
        await friends.visit("ann")
        await friends.visit("bob")
        await friends.wait(30)
        held = await inside(friends["server"], lambda daemon: daemon._summaries._store.entries)
        assert [held[friends[name].peer].entry.data for name in ("ann", "bob")] == ["ann 20", "bob 20"]

    with patch.object(SummaryExchange, "_download", slowly):
        check(story)


def test_a_finished_member_takes_new_pictures_in_and_forgets_nobody_who_has_left():
    async def story(friends):
        await together(friends)
        assert [await friends.warnings(one) for one in ALL] == [""] * 3
        await friends["cem"].stop()
        await friends["bob"].stop()
        await friends.wait(120)
        assert await inside(friends["ann"], lambda daemon: daemon._trainer.pid) is None
        friends.pictures["bob"] = "bob's new"
        await friends.visit("bob")
        await friends.finish("ann")
        assert friends.head("ann") == friends.stored("ann") == ["ann", "bob's new", "cem"]
        assert (friends["ann"].starts, len(friends.passes)) == (1, 4)

    check(story)


def test_a_member_whose_trainer_was_restarted_after_the_end_solves_again():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.finish("ann")
        friends["ann"].kill_trainer()
        await friends.wait(10)
        await friends.join("bob")
        await friends.until(lambda: friends.head("ann") == ["ann", "bob"], 30)

    check(story)


def test_a_founder_is_told_to_stay_while_a_new_server_copies_its_files():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.finish("ann")
        await friends.join("server", trains=False)
        await friends.wait(1)
        assert "stay online" in await friends.warnings("ann")
        await friends.wait(10)
        assert await friends.warnings("ann") == ""

    check(story)


def test_a_paused_member_solves_only_once_it_is_resumed():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.finish("ann")
        await inside(friends["ann"], lambda daemon: daemon._enforcer.pause(PauseCommand()))
        await friends.wait(30)
        await friends.visit("bob")
        await friends.wait(30)
        assert (friends.head("ann"), friends.head("bob")) == (["ann"], ["ann", "bob"])
        await inside(friends["ann"], lambda daemon: daemon._enforcer.resume())
        await friends.until(lambda: friends.head("ann") == ["ann", "bob"], 30)

    check(story)


def test_a_withdrawn_summary_is_deleted_everywhere_and_no_old_copy_brings_it_back():
    async def story(friends):
        await together(friends, has_server=True)
        await friends["cem"].stop()
        summaries.set_withdrawn(friends["bob"].folder, True)
        await friends.wait(20)
        assert [friends.head(one) for one in ("ann", "bob")] == [["ann", "cem"]] * 2
        await friends["bob"].stop()
        await friends.visit("cem")
        assert friends.head("cem") == ["ann", "cem"]
        assert [friends.stored(one) for one in (*ALL, "server")] == [["ann", "cem"]] * 4
        summaries.set_withdrawn(friends["bob"].folder, False)
        await friends.visit("bob")
        await friends.until(lambda: friends.head("ann") == ALL, 30)

    check(story)


@pytest.mark.parametrize("how", ["drop", "revoke"])
def test_the_founder_takes_a_summary_out_until_that_is_undone(how):
    async def story(friends):
        await together(friends, has_server=True)
        bob = friends["bob"].peer
        await friends.decide(
            lambda state: replace(state, dropped=(bob,)) if how == "drop" else state.revoke(bob)
        )
        await friends.wait(20)
        assert friends.head("ann") == friends.head("cem") == friends.stored("server") == ["ann", "cem"]
        if how == "drop":
            assert friends.head("bob") == ["ann", "cem"]
            assert "dropped your summary" in await friends.warnings("bob")
            await friends.decide(lambda state: replace(state, dropped=()))
            await friends.until(lambda: all(friends.head(one) == ALL for one in ALL), 30)

    # Members count a revocation as an offence, which these stories otherwise do not expect.
    check(story, expected="the swarm revoked it")


def test_a_refused_summary_is_named_and_an_oversized_one_is_not_downloaded():
    async def story(friends):
        friends.pictures = {"bob": "nonsense", "cem": "x" * summary_bytes_max(2)}
        await together(friends)
        assert (friends.head("ann"), friends.stored("ann")) == (["ann"], ["ann", "nonsense"])
        assert "is left out: it is nonsense" in await friends.warnings("ann")

    check(story)


def test_an_author_cannot_make_the_others_download_without_end():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.visit("bob")
        seen = set()
        for number in range(6):
            friends.pictures["bob"] = f"bob {number}"
            friends["bob"].start()
            await friends.wait(8)
            await friends["bob"].stop()
            seen.add(friends.stored("ann")[1])
        assert seen == {"bob 0", "bob 1"}
        friends["bob"].start()
        await friends.until(lambda: friends.stored("ann") == ["ann", "bob 5"], 400)

    with patch.object(exchange, "SUMMARIES_AT_ONCE", 3):
        check(story)


def test_a_damaged_summary_is_fetched_again():
    async def story(friends):
        await together(friends)
        await friends["bob"].stop()
        for file in summaries.SummaryStore(friends["bob"].folder).path.glob("?" * 64):
            file.write_bytes(file.read_bytes()[::-1])
        await friends.visit("bob")
        assert friends.head("bob") == friends.stored("bob") == ALL

    check(story)


def test_without_a_server_a_member_is_told_whose_pictures_are_missing():
    async def story(friends):
        await friends.found(FROZEN)
        await friends.join("bob")
        await friends["bob"].stop()
        await friends.wait(20)
        assert "online together" in await friends.warnings("ann")
        await friends.visit("bob")
        assert await friends.warnings("ann") == ""

    check(story)


# -- fine-tuning -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("accuracy", "steps"), [(0.7, 200), (0.5, 200), (0.7, 0)])
def test_fine_tuning_ends_with_one_head_that_is_no_worse_than_the_first(accuracy, steps):
    async def story(friends):
        friends.tuned_accuracy = accuracy
        friends.swarm.step_s = friends.swarm.founder.step_s = 0.5 if steps else 0.1
        await friends.found(TUNED, steps=steps)
        await friends.join("bob")
        await friends.join("cem")
        await friends.wait(40)
        assert [friends.result(one) for one in ALL] == [(ALL, None)] * 3
        assert all(friends.view(one).step for one in ALL)
        await friends.finish(*ALL, most_s=3000)
        (head, weights), *others = (friends.result(one) for one in ALL)
        assert (head, weights is not None, others) == (ALL, accuracy > 0.6, [(head, weights)] * 2)
        assert friends.view("bob").overall.accuracy == pytest.approx(max(accuracy, 0.6))
        await friends["bob"].stop()
        await friends.visit("bob")
        assert (friends.result("bob"), len(friends.passes)) == ((head, weights), 6)

    check(story)


def test_a_tuned_model_waits_for_a_friend_who_left_before_the_end():
    async def story(friends):
        await friends.found(TUNED, steps=200)
        await friends.join("bob")
        await friends.join("cem")
        await friends.wait(40)
        await friends["cem"].stop()
        await friends.finish("ann", "bob", most_s=200)
        assert friends.result("ann") == friends.result("bob") == (ALL, None)
        assert f"online together with {short(friends['cem'].peer)}" in friends.view("ann").reason
        friends["cem"].start()
        await friends.until(lambda: all(friends.result(one)[1] for one in ALL))
        await friends.finish(*ALL)
        assert friends.result("ann") == friends.result("bob") == friends.result("cem")

    check(story)


def test_a_new_class_keeps_the_summaries_but_not_the_tuned_weights():
    async def story(friends):
        await together(friends, TUNED, steps=100)
        before = friends.result("ann")
        await friends["cem"].stop()
        wider = replace(friends["ann"].folder.manifest(), task_config=TUNED | {"classes": "cats\ndogs\nowls"})
        await friends.decide(lambda state: replace(state, stage=2, manifest=wider.encode()))
        await friends.wait(30)
        assert friends.view("ann").step
        assert (before[1] is not None, friends.result("ann"), len(friends.passes)) == (True, (ALL, None), 6)

    check(story)


def test_dropping_a_member_also_drops_the_weights_that_it_has_proposed():
    declare = SummaryExchange._declare

    def boasting(service, entry):
        if HERE.get().host._config.name == "cem":
            entry = replace(entry, tuned=Tuned(Piece(hash_blob(b"nothing"), 7), (100, 10**9)))
        declare(service, entry)

    async def story(friends):
        await friends.found(TUNED, steps=100)
        await friends.join("bob")
        await friends.join("cem")
        await friends.wait(150)
        assert (friends.result("ann"), friends.view("ann").step) == ((ALL, None), 100)
        await friends.decide(lambda state: replace(state, dropped=(friends["cem"].peer,)))
        await friends.finish("ann", "bob", most_s=60)
        assert friends.result("ann") == friends.result("bob") != (["ann", "bob"], None)

    with patch.object(SummaryExchange, "_declare", boasting):
        check(story)
