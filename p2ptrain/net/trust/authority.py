"""Issues certificates: a swarm's root, its issuers and the members' leaves."""

from datetime import datetime, timedelta

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from p2ptrain.net.trust.certificates import (
    INVITED,
    ROLE_URI,
    SLOT_URI,
    Membership,
    Role,
    delegate_name,
    host_name,
    is_issuer_of,
    public_key_of,
    swarm_id,
)
from p2ptrain.net.trust.identity import Identity
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import DOMAIN as MANIFEST_DOMAIN
from p2ptrain.protocol.types import PeerId, SwarmId, peer_text

ROOT_LIFE = timedelta(days=3650)
ISSUER_LIFE = timedelta(days=90)
LEAF_LIFE = timedelta(days=30)
"""Limits how long a departed or revoked member is accepted by peers that missed the news."""

RENEW_SHARE = 1 / 3
"""A certificate is renewed when this share of its life is left: 10 of a leaf's 30 days (measured)."""

BACKDATED = timedelta(hours=24)
"""Home computers' clocks can be off because of time zones and flat batteries."""


class _Secret(Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a root or issuer file. `root` is empty in a root file."""

    key: bytes
    certificate: bytes
    root: bytes = b""


class Root:
    """The key that identifies a swarm. It may be kept offline: only invites and issuers need it."""

    def __init__(self, key: Ed25519PrivateKey, certificate: bytes) -> None:
        self._key = key
        self.certificate = certificate

    @classmethod
    def create(cls, now: datetime) -> Root:
        """Found a swarm."""
        key = Ed25519PrivateKey.generate()
        name = _name("root", key.public_key())
        draft = _certificate(name, key.public_key(), name, key, (now, now + ROOT_LIFE))
        return cls(key, _sign_authority(draft, key.public_key(), key, path_length=1))

    @property
    def public_key(self) -> bytes:
        """The 32 bytes that invites carry."""
        return self._key.public_key().public_bytes_raw()

    @property
    def swarm(self) -> SwarmId:
        return swarm_id(self.public_key)

    @property
    def expires(self) -> datetime:
        return x509.load_der_x509_certificate(self.certificate).not_valid_after_utc

    def sign(self, data: bytes) -> bytes:
        """Return a 64-byte signature. `data` must start with a domain separator."""
        return self._key.sign(data)

    def sign_manifest(self, manifest: bytes) -> bytes:
        return self.sign(MANIFEST_DOMAIN + manifest)

    def appoint(self, now: datetime) -> Issuer:
        """Create an issuer with a new key."""
        key = Ed25519PrivateKey.generate()
        name = _name("issuer", key.public_key())
        return Issuer(key, self._certify(name, key.public_key(), now, ISSUER_LIFE), self.certificate)

    def appoint_standby(self, now: datetime) -> Issuer:
        """Create the issuer for the founder's absence, which lasts as long as the root.

        It is named like a delegate, so revoking its key as a member voids its certificates in every version.
        """
        key = Ed25519PrivateKey.generate()
        name = delegate_name(PeerId(key.public_key().public_bytes_raw()))
        return Issuer(key, self._certify(name, key.public_key(), now, ROOT_LIFE), self.certificate)

    def delegate(self, peer: PeerId, now: datetime) -> bytes:
        """Return a certificate (DER) that lets a member issue with its own key, so no secret is sent."""
        return self._certify(delegate_name(peer), Ed25519PublicKey.from_public_bytes(peer), now, ISSUER_LIFE)

    def _certify(self, name: x509.Name, key: Ed25519PublicKey, now: datetime, life: timedelta) -> bytes:
        root = x509.load_der_x509_certificate(self.certificate)
        ends = min(now + life, root.not_valid_after_utc)
        draft = _certificate(name, key, root.subject, self._key, (now, ends))
        return _sign_authority(draft, key, self._key, path_length=0)

    def encode(self) -> bytes:
        """Return the content of the root file, which is secret."""
        return msgspec.msgpack.encode(_Secret(self._key.private_bytes_raw(), self.certificate))


class Issuer:
    """Certifies members on behalf of the root."""

    def __init__(self, key: Ed25519PrivateKey, certificate: bytes, root: bytes) -> None:
        self._key = key
        self.certificate = certificate
        self.root = root

    @classmethod
    def delegated(cls, identity: Identity, certificate: bytes, root: bytes) -> Issuer:
        """Create an issuer from a member's key and its certificate from `Root.delegate`."""
        key = serialization.load_pem_private_key(identity.private_pem(), password=None)
        assert isinstance(key, Ed25519PrivateKey)
        return cls(key, certificate, root)

    @property
    def root_key(self) -> bytes:
        """The root's public key, 32 bytes."""
        return public_key_of(self.root)

    @property
    def expires(self) -> datetime:
        return x509.load_der_x509_certificate(self.certificate).not_valid_after_utc

    def certify(
        self, peer: PeerId, role: Role, slot: int, now: datetime, *, is_invited: bool = False
    ) -> Membership:
        """Issue a membership certificate."""
        issuer = x509.load_der_x509_certificate(self.certificate)
        key = Ed25519PublicKey.from_public_bytes(peer)
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, peer_text(peer)), *[INVITED] * is_invited])
        life = (now, min(now + LEAF_LIFE, issuer.not_valid_after_utc))
        leaf = (
            _certificate(name, key, issuer.subject, self._key, life)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(authority=False), critical=True)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]),
                critical=False,
            )
            .add_extension(
                x509.SubjectAlternativeName(
                    [
                        x509.DNSName(host_name(peer)),
                        x509.UniformResourceIdentifier(f"{ROLE_URI}{role}"),
                        x509.UniformResourceIdentifier(f"{SLOT_URI}{slot}"),
                    ]
                ),
                critical=False,
            )
            .sign(self._key, None)
        )
        return Membership(_der(leaf), self.certificate, self.root)

    def encode(self) -> bytes:
        """Return the content of the issuer file, which is secret."""
        return msgspec.msgpack.encode(_Secret(self._key.private_bytes_raw(), self.certificate, self.root))


def renewal_due(certificate: bytes) -> datetime:
    """Return when a certificate (DER) should be renewed."""
    read = x509.load_der_x509_certificate(certificate)
    life = read.not_valid_after_utc - read.not_valid_before_utc - BACKDATED
    return read.not_valid_after_utc - max(life, timedelta()) * RENEW_SHARE


def is_due(certificate: bytes, now: datetime) -> bool:
    return now >= renewal_due(certificate)


def is_ahead(certificate: bytes, root: Root, now: datetime) -> bool:
    """Return whether a certificate was issued by a fast clock: its root is valid, but it is not yet."""
    founded, begins = (
        x509.load_der_x509_certificate(one).not_valid_before_utc for one in (root.certificate, certificate)
    )
    return founded <= now < begins


def decode_root(data: bytes) -> Root:
    """Decode a root file. Raises ConfigError if it is damaged."""
    key, secret = _decode(data, "root")
    return Root(key, secret.certificate)


def decode_issuer(data: bytes) -> Issuer:
    """Decode an issuer file. Raises ConfigError if it is damaged."""
    key, secret = _decode(data, "issuer")
    return Issuer(key, secret.certificate, secret.root)


def decode_standby(data: bytes, root: bytes) -> Issuer:
    """Decode an untrusted issuer file. Raises ConfigError unless this root (DER) appointed the issuer."""
    issuer = decode_issuer(data)
    if issuer.root != root or not is_issuer_of(root, issuer.certificate):
        raise ConfigError("the standby key is not this swarm's")
    return issuer


def _decode(data: bytes, kind: str) -> tuple[Ed25519PrivateKey, _Secret]:
    try:
        secret = msgspec.msgpack.decode(data, type=_Secret)
        key = Ed25519PrivateKey.from_private_bytes(secret.key)
        intact = public_key_of(secret.certificate) == key.public_key().public_bytes_raw()
        if kind == "issuer":
            public_key_of(secret.root)
    except msgspec.DecodeError, ValueError, x509.InvalidVersion, UnsupportedAlgorithm:
        intact = False
    if not intact:
        raise ConfigError(f"the {kind} file of this swarm is damaged", "restore it from a backup")
    return key, secret


def _sign_authority(
    draft: x509.CertificateBuilder, key: Ed25519PublicKey, signer: Ed25519PrivateKey, path_length: int
) -> bytes:
    return _der(
        draft.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True)
        .add_extension(_key_usage(authority=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .sign(signer, None)
    )


def _certificate(
    name: x509.Name,
    key: Ed25519PublicKey,
    signer_name: x509.Name,
    signer: Ed25519PrivateKey,
    life: tuple[datetime, datetime],
) -> x509.CertificateBuilder:
    signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(signer_name)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(life[0] - BACKDATED)
        .not_valid_after(life[1])
        .add_extension(signer_id, critical=False)
    )


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        key_cert_sign=authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def _name(kind: str, key: Ed25519PublicKey) -> x509.Name:
    """Name an authority after its key: certificate chains are matched by these names."""
    label = f"p2ptrain {kind} {key.public_bytes_raw()[:8].hex()}"
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, label)])


def _der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.DER)
