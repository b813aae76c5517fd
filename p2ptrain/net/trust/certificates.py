"""Reads and verifies membership certificates. `authority` issues them.

A member holds a chain of three:

    root     self-signed, identifies the swarm; its key may be offline
    issuer   signed by the root; may admit members but not appoint issuers
    leaf     signed by an issuer; its key is the member's identity
"""

import hashlib
import re
from collections.abc import Callable
from datetime import UTC, datetime
from enum import StrEnum
from functools import lru_cache

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID, NameOID
from msgspec import Struct

from p2ptrain.net.trust.identity import verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError, Offence, RemoteProtocolError
from p2ptrain.protocol.manifest import DOMAIN as MANIFEST_DOMAIN
from p2ptrain.protocol.types import PeerId, SwarmId, peer_from_text, peer_text

SWARM_DOMAIN = b"p2ptrain-swarm-v1\0"
HOST_SUFFIX = ".peer.invalid"
ROLE_URI = "p2ptrain:role:"
SLOT_URI = "p2ptrain:slot:"
INVITED = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "invited")
"""In the subject of a member that has come by a personal invite."""

DELEGATE_PREFIX = "p2ptrain by "
"""With a 52-character peer id, this fills the 64 characters allowed in a common name."""

_SLOT = re.compile(r"0|[1-9][0-9]{0,6}")

_UNREADABLE = (
    msgspec.DecodeError,
    RecursionError,
    ValueError,
    TypeError,
    InvalidSignature,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.ExtensionNotFound,
    x509.UnsupportedGeneralNameType,
)
"""Everything that msgspec and `cryptography` raise for a malformed chain."""

_UNDERSTOOD = frozenset(
    {
        ExtensionOID.BASIC_CONSTRAINTS,
        ExtensionOID.KEY_USAGE,
        ExtensionOID.EXTENDED_KEY_USAGE,
        ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
        ExtensionOID.SUBJECT_KEY_IDENTIFIER,
        ExtensionOID.AUTHORITY_KEY_IDENTIFIER,
    }
)

Clock = Callable[[], datetime]
"""Returns the timezone-aware wall-clock time."""


def wall_clock() -> datetime:
    """Return the time for dates that peers check. Durations use the event loop's clock instead."""
    return datetime.now(UTC)


class Role(StrEnum):
    """A member's permissions. Invites encode a role by its position here, in four bits."""

    MEMBER = "member"
    OBSERVER = "observer"
    ISSUER = "issuer"


class MemberCertificate(Struct, frozen=True):
    """The content of a leaf certificate.

    Attributes:
        slot: numbers the members from 0, for sharding data.
        issuer: the member that signed it, if that member issues with its own key.
        is_invited: it has come by a personal invite, and not by a public one.
    """

    peer: PeerId
    role: Role
    slot: int
    expires: datetime
    issuer: PeerId | None = None
    is_invited: bool = False


class CertificateChain(Struct, frozen=True, array_like=True):
    """A member's certificates (DER), as carried in contacts."""

    leaf: bytes
    issuer: bytes


class Membership(Struct, frozen=True, forbid_unknown_fields=True):
    """This node's certificates (DER): the two it presents and the root it trusts."""

    leaf: bytes
    issuer: bytes
    root: bytes

    @property
    def chain(self) -> bytes:
        """The encoded `CertificateChain`, at most `limits.CERTIFICATE_BYTES_MAX` bytes."""
        return msgspec.msgpack.encode(CertificateChain(self.leaf, self.issuer))

    @property
    def member(self) -> MemberCertificate:
        """The content of the leaf, which may have expired."""
        return read_leaf(self.leaf)

    @property
    def begins(self) -> datetime:
        """When the leaf becomes valid."""
        return x509.load_der_x509_certificate(self.leaf).not_valid_before_utc

    @property
    def root_key(self) -> bytes:
        """The root's public key, 32 bytes."""
        return public_key_of(self.root)

    @property
    def swarm(self) -> SwarmId:
        return swarm_id(self.root_key)

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)


@lru_cache(maxsize=16)
def decode_membership(data: bytes) -> Membership:
    """Decode a membership file. Raises ConfigError if it is damaged."""
    try:
        membership = msgspec.msgpack.decode(data, type=Membership)
        _verify_chain(membership.root, membership.issuer, membership.leaf)
        read_leaf(membership.leaf)
    except (RemoteProtocolError, *_UNREADABLE):
        raise ConfigError("the membership file is damaged", "join again with the same invite") from None
    return membership


@lru_cache(maxsize=64)
def public_key_of(der: bytes) -> bytes:
    """Return a certificate's raw Ed25519 key, or raise ValueError."""
    return _ed25519(x509.load_der_x509_certificate(der))


def swarm_id(root_key: bytes) -> SwarmId:
    return SwarmId(hashlib.sha256(SWARM_DOMAIN + root_key).digest())


def host_name(peer: PeerId) -> str:
    """Return a peer's TLS host name. It is never sent to a name server."""
    return peer_text(peer) + HOST_SUFFIX


def manifest_is_signed(root_key: bytes, signature: bytes, manifest: bytes) -> bool:
    """Return whether the root signed these bytes as the swarm's manifest."""
    return verify(root_key, signature, MANIFEST_DOMAIN + manifest)


def check_member(root: bytes, chain: bytes, now: datetime) -> MemberCertificate:
    """Verify an untrusted, encoded chain against the root certificate (DER) and return its leaf.

    Raises:
        RemoteProtocolError: the chain is not valid for this swarm at `now`.
    """
    if len(chain) > limits.CERTIFICATE_BYTES_MAX:
        raise _foreign(f"{len(chain)} bytes of certificates")
    member, begins, ends = _verified(root, chain)
    if now < begins:
        raise _foreign(
            f"a certificate is not valid before {begins:%Y-%m-%d}: is this computer's clock right?"
        )
    if now >= ends:
        raise _foreign(f"a certificate expired on {ends:%Y-%m-%d}")
    return member


def check_former_member(root: bytes, chain: bytes) -> MemberCertificate:
    """Like `check_member`, but accept a chain that has expired, since its owner's work may outlast it."""
    if len(chain) > limits.CERTIFICATE_BYTES_MAX:
        raise _foreign(f"{len(chain)} bytes of certificates")
    return _verified(root, chain)[0]


@lru_cache(maxsize=limits.PEERS_MAX)
def _verified(root: bytes, chain: bytes) -> tuple[MemberCertificate, datetime, datetime]:
    """Return a genuine chain's leaf, and the period in which all its certificates are valid."""
    try:
        carried = msgspec.msgpack.decode(chain, type=CertificateChain)
        certificates = _verify_chain(root, carried.issuer, carried.leaf)
        begins = max(one.not_valid_before_utc for one in certificates)
        ends = min(one.not_valid_after_utc for one in certificates)
    except _UNREADABLE:
        raise _foreign("the certificates do not lead to the root of this swarm") from None
    return read_leaf(carried.leaf), begins, ends


def read_chain(chain: bytes) -> MemberCertificate:
    """Return the leaf of an encoded chain without verifying it. Raises RemoteProtocolError if malformed."""
    try:
        return read_leaf(msgspec.msgpack.decode(chain, type=CertificateChain).leaf)
    except _UNREADABLE:
        raise _foreign("the certificates cannot be read") from None


@lru_cache(maxsize=1024)
def read_leaf(der: bytes) -> MemberCertificate:
    """Parse a leaf and check that its key, name and host name agree. The signature is not verified.

    Raises:
        RemoteProtocolError: it is not a p2ptrain leaf.
    """
    try:
        if len(der) > limits.CERTIFICATE_BYTES_MAX:
            raise ValueError("too large")
        leaf = x509.load_der_x509_certificate(der)
        peer = PeerId(_ed25519(leaf))
        names = leaf.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        alternative = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        hosts = alternative.get_values_for_type(x509.DNSName)
        if [name.value for name in names] != [peer_text(peer)] or hosts != [host_name(peer)]:
            raise _foreign("the certificate's name does not match its key")
        _check_leaf_use(leaf)
        role, slot = _role_and_slot(alternative.get_values_for_type(x509.UniformResourceIdentifier))
        is_invited = INVITED in leaf.subject
        return MemberCertificate(
            peer, role, slot, leaf.not_valid_after_utc, _delegate(leaf.issuer), is_invited
        )
    except _UNREADABLE:
        raise _foreign("the certificate cannot be read") from None


def _verify_chain(root_der: bytes, issuer_der: bytes, leaf_der: bytes) -> tuple[x509.Certificate, ...]:
    """Verify the chain's signatures, but not its dates, and return the certificates."""
    root, issuer = _authorities(root_der, issuer_der)
    leaf = x509.load_der_x509_certificate(leaf_der)
    leaf.verify_directly_issued_by(issuer)
    return root, issuer, leaf


@lru_cache(maxsize=64)
def _authorities(root_der: bytes, issuer_der: bytes) -> tuple[x509.Certificate, x509.Certificate]:
    """Verify that the root signed this issuer. Only successes are cached."""
    root = x509.load_der_x509_certificate(root_der)
    issuer = x509.load_der_x509_certificate(issuer_der)
    root.verify_directly_issued_by(root)
    issuer.verify_directly_issued_by(root)
    for certificate in (root, issuer):
        _ed25519(certificate)
        _check_critical(certificate)
        basic = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value
        usage = certificate.extensions.get_extension_for_class(x509.KeyUsage).value
        if not basic.ca or not usage.key_cert_sign:
            raise ValueError("may not sign certificates")
    return root, issuer


def is_issuer_of(root: bytes, issuer: bytes) -> bool:
    """Return whether the root signed this issuer's certificate. Both are DER."""
    try:
        _authorities(root, issuer)
    except _UNREADABLE:
        return False
    return True


def may_admit(root_key: bytes, chain: list[bytes]) -> bool:
    """Return whether a leaf and its issuer, as DER, show one that may admit under this root."""
    try:
        leaf, issuer = map(x509.load_der_x509_certificate, chain[:2])
        Ed25519PublicKey.from_public_bytes(root_key).verify(issuer.signature, issuer.tbs_certificate_bytes)
        leaf.verify_directly_issued_by(issuer)
    except _UNREADABLE:
        return False
    return read_leaf(chain[0]).role is Role.ISSUER


def _check_leaf_use(leaf: x509.Certificate) -> None:
    _check_critical(leaf)
    basic = leaf.extensions.get_extension_for_class(x509.BasicConstraints).value
    usage = leaf.extensions.get_extension_for_class(x509.KeyUsage).value
    purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    if basic.ca or usage.key_cert_sign or not usage.digital_signature:
        raise _foreign("the certificate is not a member's")
    if not {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH} <= set(purposes):
        raise _foreign("the certificate is not for connections")


def _check_critical(certificate: x509.Certificate) -> None:
    if any(part.critical and part.oid not in _UNDERSTOOD for part in certificate.extensions):
        raise ValueError("a critical extension that is not understood")


def _role_and_slot(uris: list[str]) -> tuple[Role, int]:
    if len(uris) != 2 or not uris[0].startswith(ROLE_URI) or not uris[1].startswith(SLOT_URI):
        raise ValueError("no role or no slot")
    slot = uris[1].removeprefix(SLOT_URI)
    if not _SLOT.fullmatch(slot):
        raise ValueError("not a slot")
    return Role(uris[0].removeprefix(ROLE_URI)), int(slot)


def delegate_name(peer: PeerId) -> x509.Name:
    """Return the issuer name of a member that issues with its own key. Each leaf it signs repeats it."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, DELEGATE_PREFIX + peer_text(peer))])


@lru_cache(maxsize=64)
def read_delegate(der: bytes) -> PeerId:
    """Return the member that a delegation certificate names. The signature is not verified.

    Raises:
        RemoteProtocolError: it is not a delegation certificate.
    """
    try:
        certificate = x509.load_der_x509_certificate(der)
        peer = PeerId(_ed25519(certificate))
        if certificate.subject == delegate_name(peer):
            return peer
    except _UNREADABLE:
        pass
    raise _foreign("not a certificate that lets a member issue")


def _delegate(name: x509.Name) -> PeerId | None:
    texts = [str(part.value) for part in name.get_attributes_for_oid(NameOID.COMMON_NAME)]
    if len(texts) != 1 or not texts[0].startswith(DELEGATE_PREFIX):
        return None
    return peer_from_text(texts[0].removeprefix(DELEGATE_PREFIX))


def _ed25519(certificate: x509.Certificate) -> bytes:
    key = certificate.public_key()
    if not isinstance(key, Ed25519PublicKey):
        raise ValueError("not an Ed25519 key")
    return key.public_bytes_raw()


def _foreign(detail: str) -> RemoteProtocolError:
    return RemoteProtocolError(Offence.FOREIGN, detail)


class SwarmVerifier:
    """Verifies signatures and memberships for `protocol.signed_envelope`.

    Args:
        root: the trusted root certificate (DER).
        refused: whether the user or the swarm has refused a peer.
        void: whether a certificate has fallen with its issuer.
    """

    def __init__(
        self,
        root: bytes,
        refused: Callable[[PeerId], bool],
        clock: Clock = wall_clock,
        void: Callable[[MemberCertificate], bool] = lambda _: False,
    ) -> None:
        self._root = root
        self._refused = refused
        self._clock = clock
        self._void = void

    def verify(self, peer: PeerId, signature: bytes, data: bytes) -> bool:
        """Return whether the peer signed the data."""
        return verify(peer, signature, data)

    def vouch(self, peer: PeerId, certificate: bytes) -> bool:
        """Return whether the certificate makes the peer a member of this swarm now."""
        if self._refused(peer):
            return False
        try:
            known = check_member(self._root, certificate, self._clock())
        except RemoteProtocolError:
            return False
        return known.peer == peer and not self._void(known)
