"""Homes of every release and every kind of swarm open whole, and train on. See `recordings.py`."""

import json
import os
import re
from collections import Counter

import msgspec
import pytest
import torch
from safetensors import safe_open

from lab.daemon.helpers import end_in_order, until
from p2ptrain.home import damage
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.released import facts, script
from tests.released.archives import HERE, NAMES, assert_within, still_shown, unpack

pytestmark = pytest.mark.usefixtures("preloaded_trainers", "short_timers")

SCRIPTS = [name for name in NAMES if name.endswith("-script")]
FINISHED = [
    "d62ea2a2-pictures",
    "e70bf9e1-pictures",
    "e70bf9e1-digits",
    "e70bf9e1-adapters",
    "d384a5a1-pictures",
    "d384a5a1-adapters",
]
UNDER_WAY = [name for name in NAMES if name not in SCRIPTS + FINISHED]

SPLITS = "train", "validation", "test"


class Member:
    """A recorded home, and what its release said about it."""

    def __init__(self, daemon, told):
        self.daemon = daemon
        self.home = daemon.home
        self.told = told
        (self.folder,) = self.home.glob("swarms/*")
        self.signed = self._signed()
        self.trains = "last" in told
        if self.trains:
            with safe_open(self.folder / "checkpoint" / "checkpoint.safetensors", "pt") as checkpoint:
                self.step = json.loads(checkpoint.metadata()["facts"])["step"]

    def _signed(self):
        record = msgspec.msgpack.decode((self.folder / "swarm.msgpack").read_bytes())
        files = (self.folder / name for name in ("membership", "root", "issuer"))
        kept = [one.read_bytes() for one in files if one.exists()]
        return record["manifest"], record["manifest_signature"], kept

    def assert_is_member(self):
        assert facts.answer(self.home, "identity", "show")["id"] == self.told["identity"]
        assert_within(still_shown(self.told["swarm"]), facts.answer(self.home, "swarm", "show"))
        assert self._signed() == self.signed
        left_out = [f"file {name}" for name in self.told.get("left_out", ())]
        assert [one for one in damage.find(self.daemon.folder) if one.name not in left_out] == []

    def credit(self):
        """Return each member's credit as the release showed it, and as it is shown now."""
        then, now = self.told.get("credit", {"rows": []}), facts.answer(self.home, "credit")
        return ({row["id"]: row["total"] for row in one["rows"]} for one in (then, now))

    def assert_has_its_weights(self):
        assert facts.weights(self.home, "--last") == self.told["last"]
        if "result" in self.told:
            assert facts.weights(self.home) == self.told["result"]
        if "first_stage" in self.told:
            assert facts.weights(self.home, "--stage=1") == self.told["first_stage"]

    def assert_holds_out_the_same(self):
        """Return what `evaluate` finds now."""
        then = self.told["examples"]
        now = facts.examples(self.home, self.told["swarm"]["task"])
        assert now.get("columns") == then.get("columns")
        if "marks" not in then:
            assert_same_examples(then, now)
        elif "train" in then["marks"]:
            assert_same_sentences(then["marks"], now["marks"])
        return now


def assert_same_examples(then, now):
    """Before 0.2.1, a row could be held out and its copy trained on. Such a row may go either way."""
    copied = {
        one for one, splits in Counter(one for at in SPLITS for one in set(then[at])).items() if splits > 1
    }
    for split in SPLITS:
        assert [one for one in now[split] if one not in copied] == [
            one for one in then[split] if one not in copied
        ], split
    assert not set(now["train"]) & {*now["validation"], *now["test"]}
    assert copied <= {one for split in SPLITS for one in now[split]}


def assert_same_sentences(then, now):
    """A window shows only a part of the held-out text, so that text is known by what training never sees."""
    trained = set(then["train"])
    assert set(now["train"]) <= trained, "held-out text is trained on"
    assert len(now["train"]) >= 0.98 * len(trained), "training text is lost"  # a cut may halve a mark
    for split, other in (("validation", "test"), ("test", "validation")):
        assert now[split]
        assert not set(now[split]) & (trained - set(then[split])), "text that was trained on is scored"
        assert not set(now[split]) & (set(then[other]) - set(then[split]))


@pytest.fixture
def members(request, homes, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(HERE)  # for the task `overfitting`
    monkeypatch.setenv("PYTHONPATH", str(HERE), prepend=os.pathsep)
    daemons = {name: homes(name) for name in ("founder", "friend", "server")}
    return [Member(daemons[name], told) for name, told in unpack(request.param, tmp_path).items()]


@pytest.mark.parametrize("members", NAMES, indirect=True)
def test_it_opens_whole(members):
    for member in members:
        if member.trains:
            member.assert_has_its_weights()
        if "examples" in member.told:
            then, now = member.told["examples"], member.assert_holds_out_the_same()
            if not has_first_reader(member):
                assert (now["validation"], now["test"]) == (then["validation"], then["test"])
                assert now["caveats"] == then["caveats"]
                assert now["loss"] == pytest.approx(then["loss"], rel=1e-3)
            member.assert_has_its_weights()
        member.assert_is_member()
        then, now = member.credit()
        assert_within(then, now)


def has_first_reader(member):
    """Its windows are cut otherwise today, and its copied rows are kept together."""
    return member.told["swarm"]["task_config"].get("reader", 1) == 1


@pytest.mark.parametrize("members", NAMES, indirect=True)
def test_its_backup_is_restored(members, homes, tmp_path):
    new, told = homes("new").home, members[0].told
    facts.command(new, "identity", "restore", tmp_path / "backup")
    assert facts.answer(new, "identity", "show")["id"] == told["identity"]
    shown = facts.answer(new, "swarm", "show")
    for key in ("id", "task_config", "role", "slot", "certificate_expires"):
        assert shown[key] == told["swarm"][key]


@pytest.mark.parametrize("members", UNDER_WAY, indirect=True)
def test_it_trains_on(members):
    """Here the daemon is the first to open a home. Members find each other by their stored contacts."""
    trainers = [one for one in members if one.trains]
    for member in members:
        member.daemon.start("start" if member.trains else "bootstrap")
    for member in trainers:
        member.daemon.until(lambda status, one=member: status.node.step > one.step + 5, "it does not train")
        assert re.findall(r"trainer_ready step=(\d+)", member.daemon.log)[0] == str(member.step)
    if members[1:] and members[0].told["swarm"]["strategy"] == "diloco":
        until(lambda: len(set.intersection(*map(shared_rounds, members))) >= 3, "they share no rounds")
    elif members[1:]:
        for member in members:
            member.daemon.until(lambda status: status.notes.get("averaged"), "it averages with nobody")
    end_in_order([one.daemon for one in members])
    for member in members:
        member.assert_is_member()
        then, now = member.credit()
        assert all(now[peer]["examples"] >= total["examples"] for peer, total in then.items())
    for member in trainers:
        assert facts.weights(member.home, "--last") != member.told["last"]
        if "examples" in member.told:
            member.assert_holds_out_the_same()


def shared_rounds(member):
    return set(re.findall(r"shared round=(\d+) hash=(\w+)", member.daemon.log))


@pytest.mark.parametrize("members", FINISHED, indirect=True)
def test_a_finished_swarm_keeps_its_result_when_it_is_started(members):
    before = [facts.exported(member.home) for member in members]
    for member in members:
        member.daemon.start()
    for member in members:
        member.daemon.until(lambda status: status.node.state == "finished", "it is not finished")
    end_in_order([one.daemon for one in members])
    for member, then in zip(members, before, strict=True):
        assert {name: facts.digest(one) for name, one in then.items()} == member.told["result"]
        # Unpacked pictures have new times, so their head is solved again, and each torch rounds differently.
        now, is_solved_again = facts.exported(member.home), "summarised" in member.daemon.log
        assert now.keys() == then.keys()
        for name, tensor in then.items():
            off = 1e-4 * float(tensor.abs().max()) if is_solved_again and name.startswith("fc.") else 0
            torch.testing.assert_close(now[name], tensor, rtol=0, atol=off)
        member.assert_is_member()


@pytest.mark.parametrize("members", SCRIPTS, indirect=True)
def test_a_script_goes_on_from_its_weights(members):
    (member,) = members
    first = script.train(member.home, 10)
    assert {name: facts.digest(one) for name, one in first.items()} == member.told["last"]
    assert facts.weights(member.home, "--last") != member.told["last"]
    member.assert_is_member()
