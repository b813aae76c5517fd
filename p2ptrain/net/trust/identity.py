"""This node's secrets: the Ed25519 key that names it, the key that blinds row names, and private files."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.types import PeerId
from p2ptrain.system import durable, portable

PRIVATE_BYTES_MAX = 1 << 24
"""An admission book of 10,000 members is about 1 MiB."""

ADJECTIVES = """
amber azure birch brisk calm cedar clear coral crisp dawn dusk early ember fair fern fleet
frost gold grand green hazel honey iron ivory jade keen light lilac lunar maple mint misty
"""
ANIMALS = """
badger bear crane crow deer dove eagle egret falcon finch fox gull hare hawk heron ibex
jay kite koala lark lynx mole moose newt otter owl panda quail raven robin seal swan
"""


def nickname(peer: PeerId) -> str:
    """Derive a two-word name from a peer's key. Every computer derives the same one."""
    first, second = ADJECTIVES.split(), ANIMALS.split()
    return f"{first[peer[0] % len(first)]}-{second[peer[1] % len(second)]}"


def read_private(path: Path) -> bytes:
    """Read a private file and, where possible, reset loose permissions to 0600. May raise OSError."""
    with portable.retry_while_locked(lambda: path.open("rb")) as file:
        if os.name == "posix" and os.fstat(file.fileno()).st_mode & 0o077:
            with contextlib.suppress(OSError):
                os.fchmod(file.fileno(), 0o600)
        return file.read(PRIVATE_BYTES_MAX)


class Identity:
    """This node's key pair. `peer`, the public key, is its id."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self.peer = PeerId(key.public_key().public_bytes_raw())
        self._key = key

    @classmethod
    def create(cls) -> Identity:
        return cls(Ed25519PrivateKey.generate())

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Read an identity file. Raises ConfigError if it is missing, unreadable or damaged."""
        try:
            key = serialization.load_pem_private_key(read_private(path), password=None)
        except OSError as error:
            raise ConfigError(
                f"the identity file {path} cannot be read: {error.strerror}",
                "check the folder and its permissions",
            ) from None
        except ValueError, TypeError, UnsupportedAlgorithm:
            key = None
        if not isinstance(key, Ed25519PrivateKey):
            raise ConfigError(
                f"the identity file {path} is damaged",
                "restore it from a backup; or delete it, and join again as a new peer",
            )
        return cls(key)

    def save(self, path: Path) -> None:
        """Write the identity file with mode 0600. May raise OSError."""
        durable.write(path, self.private_pem())

    def sign(self, data: bytes) -> bytes:
        """Return a 64-byte signature."""
        return self._key.sign(data)

    def private_pem(self) -> bytes:
        """Return the private key as unencrypted PKCS 8: for the identity file and for TLS only."""
        return self._key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


def verify(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """Return whether an Ed25519 signature is valid. Malformed input counts as invalid."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, data)
    except InvalidSignature, ValueError:
        return False
    return True


class Blinding:
    """A secret that lets two peers find their common row names without revealing the rest.

    A name is one coordinate of a Curve25519 point. Multiplying it by two secrets gives the same point in
    either order (X25519, RFC 7748). A blinded name leaks one bit: whether it is on the curve or its twist.
    The secret is never stored, so names must be blinded again after a restart.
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
