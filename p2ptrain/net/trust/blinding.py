"""A secret that names are multiplied by, so that two peers can compare what they hold and read nothing else.

A name is a point of Curve25519, by one coordinate; multiplied by two secrets, in either order, it is the same
point: X25519, RFC 7748. What a product still tells is one bit: on which of two curves its point lies.
"""

from collections.abc import Iterable, Iterator

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from p2ptrain.protocol.errors import P2PTrainError


class Blinding:
    """One secret, which is never written down: who starts anew blinds anew."""

    __slots__ = ("_secret",)

    def __init__(self) -> None:
        self._secret = X25519PrivateKey.generate()

    def blind(self, names: Iterable[bytes]) -> Iterator[bytes]:
        """Multiply names of 32 bytes, about 25,000 a second.

        Raises:
            P2PTrainError: one is no name: it would give the same for every secret.
        """
        for name in names:
            try:
                yield self._secret.exchange(X25519PublicKey.from_public_bytes(name))
            except ValueError:
                raise P2PTrainError("names of rows that cannot be blinded") from None
