"""An issuer that admits members without a network."""

import pytest

from p2ptrain.net.admission.admitting import Admission, AdmissionRegistry, JoinRefusedError, Refusal
from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.types import PeerId

NOW = wall_clock()

ROOT = Root.create(NOW)

ISSUER = ROOT.appoint(NOW)

HERE = Identity.create().peer


class FakeIssuer:
    """An admission whose book is kept in a list, and whose clock can be set."""

    def __init__(self, book: AdmissionRegistry | None = None) -> None:
        self.saved: list[AdmissionRegistry] = []
        self.banned: set[PeerId] = set()
        self.now = NOW
        self.admission = Admission(
            ISSUER, book or AdmissionRegistry(), self.saved.append, self.banned.__contains__, lambda: self.now
        )

    def admit(self, invite, identity, issuer=HERE):
        return self.admission.admit(invite.request(identity, issuer), HERE)

    def refuse(self, refusal: Refusal, invite, identity=None, issuer=HERE) -> None:
        with pytest.raises(JoinRefusedError) as error:
            self.admit(invite, identity or Identity.create(), issuer)
        assert error.value.refusal is refusal
        assert error.value.hint
