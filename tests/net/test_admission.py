"""An issuer counts the uses of invites and rejects invalid requests."""

from datetime import timedelta

import pytest

from p2ptrain.net.admission.admitting import (
    Admission,
    AdmissionRegistry,
    JoinRefusedError,
    Refusal,
    decode_book,
)
from p2ptrain.net.admission.invite import create_invite
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role, check_member
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import peer_text
from tests.net.fake_issuer import HERE, ISSUER, NOW, ROOT, FakeIssuer


def invite(seed: int = 0, root: Root = ROOT, **options):
    return create_invite(root, bytes([seed] * 16), NOW + timedelta(days=7), **options)


def test_uses_are_counted_and_slots_given_in_order():
    admitter = FakeIssuer()
    founder = admitter.admission.enroll(HERE, Role.ISSUER)
    assert (founder.member.slot, founder.member.role) == (0, Role.ISSUER)
    three = invite(uses=3)
    for slot in (1, 2, 3):
        identity = Identity.create()
        membership = admitter.admit(three, identity)
        member = check_member(ROOT.certificate, membership.chain, NOW)
        assert (member.peer, member.role, member.slot) == (identity.peer, Role.MEMBER, slot)
    admitter.refuse(Refusal.USED_UP, three)
    assert admitter.admission.book.uses(three.key) == 3
    admitter.admit(invite(seed=1), Identity.create())


def test_a_retry_counts_once():
    admitter = FakeIssuer()
    identity = Identity.create()
    once = invite()
    slots = {admitter.admit(once, identity).member.slot for _ in range(3)}
    assert slots == {0}
    assert len(admitter.saved) == 1
    admitter.refuse(Refusal.USED_UP, once)


def test_a_member_renews_by_an_expired_invite():
    admitter = FakeIssuer()
    identity = Identity.create()
    admitter.admit(invite(), identity)
    admitter.now = NOW + timedelta(days=60)
    assert admitter.admit(invite(), identity).member.expires > admitter.now
    admitter.refuse(Refusal.EXPIRED, invite())


def test_the_book_is_saved_before_the_answer():
    def fail(_: AdmissionRegistry) -> None:
        raise OSError(28, "No space left on device")

    admission = Admission(ISSUER, AdmissionRegistry(), fail, lambda _: False)
    with pytest.raises(OSError, match="No space"):
        admission.admit(invite().request(Identity.create(), HERE), HERE)
    assert not admission.book.members


def test_the_book_survives_a_restart():
    admitter = FakeIssuer()
    once, identity = invite(), Identity.create()
    admitter.admit(once, identity)
    again = FakeIssuer(decode_book(admitter.saved[-1].encode()))
    assert again.admit(once, identity).member.slot == 0
    again.refuse(Refusal.USED_UP, once)
    with pytest.raises(ConfigError, match="damaged"):
        decode_book(b"\xc1")


def test_a_freed_slot_is_given_again():
    admitter = FakeIssuer()
    for seed in range(3):
        admitter.admit(invite(seed), Identity.create())
    members = dict(admitter.admission.book.members)
    del members[next(name for name, entry in members.items() if entry.slot == 1)]
    again = FakeIssuer(AdmissionRegistry(members))
    assert again.admit(invite(9), Identity.create()).member.slot == 1


def test_a_swapped_key():
    """A peer that forwards a request cannot substitute its own key."""
    admitter = FakeIssuer()
    request = invite().request(Identity.create(), HERE)
    with pytest.raises(JoinRefusedError) as error:
        admitter.admission.admit(request[:136] + Identity.create().peer + request[168:], HERE)
    assert error.value.refusal is Refusal.FORGED


def test_replayed_at_another_issuer():
    FakeIssuer().refuse(Refusal.FORGED, invite(), issuer=Identity.create().peer)


def test_expired():
    admitter = FakeIssuer()
    admitter.now = NOW + timedelta(days=8)
    admitter.refuse(Refusal.EXPIRED, invite())


def test_another_swarms_invite_is_refused():
    FakeIssuer().refuse(Refusal.FORGED, invite(root=Root.create(NOW)))


def test_stretched_terms():
    """More uses or a better role than the root signed."""
    admitter = FakeIssuer()
    request = invite().request(Identity.create(), HERE)
    for at, value in ((1, 0x20), (7, 99), (2, 0xFF)):
        with pytest.raises(JoinRefusedError) as error:
            admitter.admission.admit(request[:at] + bytes([value]) + request[at + 1 :], HERE)
        assert error.value.refusal is Refusal.FORGED


def test_revoked():
    admitter = FakeIssuer()
    admitter.admission.book = AdmissionRegistry(revoked=(invite().key,))
    admitter.refuse(Refusal.REVOKED, invite())
    banned = Identity.create()
    admitter.banned.add(banned.peer)
    admitter.refuse(Refusal.REVOKED, invite(1), banned)


def test_full(monkeypatch):
    monkeypatch.setattr(limits, "PEERS_MAX", 1)
    admitter = FakeIssuer()
    admitter.admit(invite(), Identity.create())
    admitter.refuse(Refusal.FULL, invite(1))


def test_an_expired_issuer_refuses():
    admitter = FakeIssuer()
    identity = Identity.create()
    admitter.admit(invite(), identity)
    admitter.now = NOW + timedelta(days=91)
    admitter.refuse(Refusal.CLOSED, invite(), identity)


@pytest.mark.parametrize("size", [0, 1, 231, 233])
def test_malformed(size):
    with pytest.raises(JoinRefusedError) as error:
        FakeIssuer().admission.admit(bytes(size), HERE)
    assert error.value.refusal is Refusal.MALFORMED


def test_the_book_is_keyed_by_peer_text():
    admitter = FakeIssuer()
    identity = Identity.create()
    admitter.admit(invite(), identity)
    assert list(admitter.saved[-1].members) == [peer_text(identity.peer)]
