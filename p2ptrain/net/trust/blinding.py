"""The secret that lets two peers find their common row names without revealing the rest."""

from collections.abc import Iterable, Iterator

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from p2ptrain.protocol.errors import P2PTrainError


class Blinding:
    """A blinding secret. It is never stored, so names must be blinded again after a restart.

    A name is one coordinate of a Curve25519 point. Multiplying it by two secrets gives the same point in
    either order (X25519, RFC 7748). A blinded name leaks one bit: whether it is on the curve or its twist.
    """

    def __init__(self) -> None:
        self._secret = X25519PrivateKey.generate()

    def blind(self, names: Iterable[bytes]) -> Iterator[bytes]:
        """Blind 32-byte names, about 25,000 per second.

        Raises:
            P2PTrainError: a name is invalid: it would give the same result for every secret.
        """
        for name in names:
            try:
                yield self._secret.exchange(X25519PublicKey.from_public_bytes(name))
            except ValueError:
                raise P2PTrainError("some row names cannot be blinded") from None
