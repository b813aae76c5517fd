"""Invites: strings that let their holder join a swarm.

    p2pt1 + base32, lower case, no padding, of
      0   1 version   1   1 flags: bit 0 public, bits 4-7 role   2   4 expires, Unix seconds   6   2 uses
      8  32 root key   40  16 seed   56  64 root's signature
    120   1 count of addresses, each: kind 4, 6 or 1 (a name, with its length), host, port u16, peer 32
    end   4 SHA-256 of all before, first bytes

The root signs the fields before the seed, and a key derived from the seed. The joiner never sends the seed.
It signs with the derived key, binding its request to one issuer and to its own identity.

An owner's invite has the version 129 and zeros for a signature. The owners' votes make it valid instead.
"""

import base64
import binascii
import hashlib
import ipaddress
import itertools
import re
import struct
from datetime import UTC, datetime

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.net.trust.authority import Root
from p2ptrain.net.trust.certificates import Role, swarm_id
from p2ptrain.net.trust.identity import Identity, verify
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import InviteError
from p2ptrain.protocol.types import PeerId, SwarmId, short

PREFIX = "p2pt1"
INVITE_DOMAIN = b"p2ptrain-invite-v1\0"
JOIN_DOMAIN = b"p2ptrain-join-v1\0"
TERMS = struct.Struct(">BBIH32s")
"""Version, flags, expiry, uses and root key. The root signs these, followed by the invite's key."""

VERSION, FIRST_VERSION = 2, 1
"""They are laid out alike. The second tells a program that cannot knock to update; see `net/trust/tls.py`."""

OWNERS_VERSION = 129
NO_END, NO_COUNT = (1 << 32) - 1, (1 << 16) - 1
"""The largest expiry and uses. A public invite with these uses is limited only by rate."""

ROLES = tuple(Role)
SEED_BYTES = 16
INVITE_CHARS_MAX = 4096
"""Eight addresses with the longest names take 1,400 characters, plus line breaks and spaces."""

MENTIONS_MAX, WORDS_MAX = 4, 1000
"""Limits on searching a pasted message for an invite."""

_SIGNED = struct.Struct(f">{TERMS.size}s{SEED_BYTES}s64s")
_CHECKSUM_BYTES = 4
_NAME_KIND = 1
_NAME = re.compile(r"[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?")


class EntryPoint(Struct, frozen=True):
    """An unsigned hint at a member's address. `host` is an IP address or a DNS name."""

    host: str
    port: int
    peer: PeerId


class Invite(Struct, frozen=True):
    """A verified invite. It admits up to `uses` peers until `expires` (Unix seconds)."""

    root_key: bytes
    role: Role
    public: bool
    expires: int
    uses: int
    seed: bytes
    signature: bytes
    entry_points: tuple[EntryPoint, ...] = ()
    version: int = VERSION

    @property
    def is_endless(self) -> bool:
        return self.expires == NO_END

    @property
    def is_uncounted(self) -> bool:
        return self.public and self.uses == NO_COUNT

    @property
    def swarm(self) -> SwarmId:
        return swarm_id(self.root_key)

    @property
    def terms(self) -> bytes:
        """The signed fields, without the invite's key."""
        flags = int(self.public) | ROLES.index(self.role) << 4
        return TERMS.pack(self.version, flags, self.expires, self.uses, self.root_key)

    @property
    def key(self) -> bytes:
        """The public key by which issuers count and revoke this invite."""
        return _bearer_key(self.seed, self.swarm).public_key().public_bytes_raw()

    @property
    def id(self) -> str:
        """An eight-character name that reveals nothing about the secret."""
        return short(PeerId(self.key))

    @property
    def expires_at(self) -> datetime:
        return datetime.fromtimestamp(self.expires, UTC)

    def check_expiry(self, now: datetime) -> None:
        """Raise InviteError if it has expired. Peers that it admitted can still renew with it."""
        if now >= self.expires_at:
            raise InviteError(
                f"this invite expired on {self.expires_at:%Y-%m-%d}, and today is {now:%Y-%m-%d}",
                "ask for a new one, or correct this computer's clock",
            )

    def request(self, identity: Identity, issuer: PeerId) -> bytes:
        """Return a join request for one identity and one issuer."""
        bearer = _bearer_key(self.seed, self.swarm)
        proof = bearer.sign(JOIN_DOMAIN + issuer + identity.peer)
        key = bearer.public_key().public_bytes_raw()
        return self.terms + key + self.signature + identity.peer + proof

    def encode(self) -> str:
        """Return the text to share."""
        data = _SIGNED.pack(self.terms, self.seed, self.signature)
        data += bytes([len(self.entry_points)]) + b"".join(map(_encode_entry_point, self.entry_points))
        data += _checksum(data)
        return PREFIX + _base32(data)


def create_invite(
    root: Root,
    seed: bytes,
    expires: datetime,
    uses: int = 1,
    role: Role = Role.MEMBER,
    entry_points: tuple[EntryPoint, ...] = (),
    *,
    public: bool = False,
) -> Invite:
    """Sign an invite with a fresh random `seed`. It must expire before 2106. Likely entry points go first."""
    assert len(seed) == SEED_BYTES
    assert 1 <= uses < 1 << 16
    assert len(entry_points) <= limits.ADDRESSES_MAX
    unsigned = Invite(root.public_key, role, public, int(expires.timestamp()), uses, seed, b"", entry_points)
    signature = root.sign(INVITE_DOMAIN + unsigned.terms + unsigned.key)
    return replace(unsigned, signature=signature)


def invite_digest(terms: bytes, key: bytes) -> bytes:
    """Return what owners vote for to make an invite valid."""
    return hashlib.sha256(INVITE_DOMAIN + terms + key).digest()


def decode_invite(text: str) -> Invite:
    """Parse an invite, ignoring case and whatever links, chats and emails add. Expiry is not checked.

    Raises:
        InviteError: it is missing, damaged, forged or from a newer version.
    """
    data = _unpack_text(text)
    if data[0] not in (VERSION, FIRST_VERSION, OWNERS_VERSION):
        raise _newer()
    try:
        invite = _decode(data)
    except ValueError, IndexError, struct.error:
        raise _damaged() from None
    if invite.version == OWNERS_VERSION and not any(invite.signature):
        return invite
    if not verify(invite.root_key, invite.signature, INVITE_DOMAIN + invite.terms + invite.key):
        raise InviteError(
            "forged invite: the swarm that it names did not sign it",
            "do not use it; ask someone you know for another",
        )
    return invite


def _unpack_text(text: str) -> bytes:
    """Find the invite in a text and return its bytes without the checksum.

    Lines may be wrapped or quoted anywhere and other words may follow, so the checksum determines the end.
    """
    words = re.findall("[a-z0-9]+", text[: 4 * INVITE_CHARS_MAX].lower())
    letters, ends = "".join(words), list(itertools.accumulate(map(len, words)))
    starts = [found.end() for found in re.finditer(PREFIX, letters)][:MENTIONS_MAX]
    if not starts:
        if re.search(r"p2pt[2-9]", letters):
            raise _newer()
        raise InviteError(
            "this is not a p2ptrain invite", f"an invite is a long word that begins with {PREFIX}"
        )
    for start, end in itertools.product(starts, ends[:WORDS_MAX]):
        if 0 < end - start <= INVITE_CHARS_MAX - len(PREFIX) and (content := _checked(letters[start:end])):
            return content
    raise _damaged()


def _checked(body: str) -> bytes:
    try:
        data = base64.b32decode(body.upper() + "=" * (-len(body) % 8))
    except binascii.Error:
        return b""
    content, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    # Encoding again detects changes in the bits that base32 ignores.
    return content if _checksum(content) == checksum and _base32(data) == body else b""


def _decode(data: bytes) -> Invite:
    terms, seed, signature = _SIGNED.unpack_from(data)
    version, flags, expires, uses, root_key = TERMS.unpack(terms)
    if flags & 0b1110 or uses < 1:
        raise ValueError("unknown flags")
    at = _SIGNED.size + 1
    entry_points = []
    for _ in range(data[at - 1]):
        entry, at = _decode_entry_point(data, at)
        entry_points.append(entry)
    if at != len(data) or len(entry_points) > limits.ADDRESSES_MAX:
        raise ValueError("wrong length")
    role = ROLES[flags >> 4]
    return Invite(
        root_key, role, bool(flags & 1), expires, uses, seed, signature, tuple(entry_points), version
    )


def _encode_entry_point(entry: EntryPoint) -> bytes:
    try:
        ip = ipaddress.ip_address(entry.host)
        host = bytes([ip.version]) + ip.packed
    except ValueError:
        assert len(entry.host) <= limits.ADDRESS_CHARS_MAX
        host = bytes([_NAME_KIND, len(entry.host)]) + entry.host.encode("ascii")
    return host + struct.pack(">H32s", entry.port, entry.peer)


def _decode_entry_point(data: bytes, at: int) -> tuple[EntryPoint, int]:
    kind = data[at]
    if kind == _NAME_KIND:
        start = at + 2
        end = start + data[at + 1]
        host = data[start:end].decode("ascii")
        if len(host) > limits.ADDRESS_CHARS_MAX or not _NAME.fullmatch(host):
            raise ValueError("not a name")
    elif kind in (4, 6):
        start = at + 1
        end = start + (4 if kind == 4 else 16)
        host = str(ipaddress.ip_address(data[start:end]))
    else:
        raise ValueError("unknown kind of address")
    port, peer = struct.unpack_from(">H32s", data, end)
    if port == 0:
        raise ValueError("no port")
    return EntryPoint(host, port, PeerId(peer)), end + 34


def _bearer_key(seed: bytes, swarm: SwarmId) -> Ed25519PrivateKey:
    kdf = HKDF(algorithm=SHA256(), length=32, salt=swarm, info=b"p2ptrain-invite-v1")
    return Ed25519PrivateKey.from_private_bytes(kdf.derive(seed))


def _base32(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_CHECKSUM_BYTES]


def _damaged() -> InviteError:
    return InviteError("damaged invite: part of it is missing or mistyped", "copy the whole invite again")


def _newer() -> InviteError:
    return InviteError("this invite needs a newer p2ptrain", "update p2ptrain and try again")
