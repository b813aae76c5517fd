"""Signed entries for a solved head, and the store that keeps each author's latest."""

from datetime import timedelta
from random import Random

import pytest

from p2ptrain.home import summaries
from p2ptrain.home.summaries import SummaryStore
from p2ptrain.home.swarms import Swarms
from p2ptrain.net.admission import entries as admission_entries
from p2ptrain.net.trust import certificates
from p2ptrain.net.trust.certificates import Role
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import RemoteProtocolError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.summaries import Entry


class Swarm:
    def __init__(self, path):
        self.founder = Identity.create()
        path.mkdir()
        self.folder = Swarms(path).create(Manifest(name="s", task="toy"), self.founder, 1)
        self.own = self.folder.membership()
        self._admission = self.folder.admission()

    def member(self):
        identity = Identity.create()
        return identity, self._admission.enroll(identity.peer, Role.MEMBER)

    def store(self):
        store = SummaryStore(self.folder)
        store.sweep()
        return store


@pytest.fixture
def swarm(tmp_path):
    return Swarm(tmp_path / "ours")


def signed(member, number=1, **fields):
    return admission_entries.sign(*member, Entry(member[0].peer, **fields), number)


def test_an_entry_outlasts_its_certificate(swarm):
    member = swarm.member()
    later = member[1].member.expires + timedelta(days=1)
    with pytest.raises(RemoteProtocolError):
        certificates.check_member(swarm.own.root, member[1].chain, later)
    assert certificates.check_former_member(swarm.own.root, member[1].chain).peer == member[0].peer
    assert admission_entries.read(swarm.own, signed(member, examples=7).raw).entry.examples == 7


def test_only_a_member_can_sign_and_only_for_itself(swarm, tmp_path):
    ann, bob = swarm.member(), swarm.member()
    raw = signed(ann, data="abcdef").raw
    stranger = signed(Swarm(tmp_path / "theirs").member()).raw
    for bad in (b"", raw[:-1], raw.replace(b"abcdef", b"abcdeg"), raw + bytes(10_000), stranger):
        with pytest.raises(RemoteProtocolError):
            admission_entries.read(swarm.own, bad)
    for identity, membership in (bob, (bob[0], ann[1])):
        with pytest.raises(RemoteProtocolError):
            admission_entries.sign(identity, membership, Entry(ann[0].peer), 1)


@pytest.mark.parametrize("seed", range(4))
def test_any_order_leaves_the_latest_entries_of_the_first_members(swarm, monkeypatch, seed):
    monkeypatch.setattr(summaries, "AUTHORS_MAX", 3)
    members = [swarm.member() for _ in range(5)]
    entries = [signed(one, number, examples=size) for one in members for number in (1, 2) for size in (1, 2)]
    latest = {one.entry.author: one for one in sorted(entries[:12], key=lambda one: one.version)}
    Random(seed).shuffle(entries)
    store = swarm.store()
    for one in entries:
        if store.wants(one):
            store.put(one)
    assert store.entries == swarm.store().entries == latest


def test_a_damaged_store_reads_as_empty(swarm):
    store = swarm.store()
    store.put(signed(swarm.member()))
    (store.path / "entries").write_bytes(b"\xc1")
    assert swarm.store().entries == {}
