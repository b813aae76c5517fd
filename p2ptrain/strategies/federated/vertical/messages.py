import zlib

import msgspec
from msgspec.structs import replace

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural


class Columns(Message, frozen=True):
    """A party's complete state in `vertical` mode, so that any message makes up for lost ones.

    part: the columns that the sender holds.
    matched: the sender has located its rows among the recipient's.
    names, names_bytes: the sender's row ids, blinded with its secret.
    yours, yours_bytes: the recipient's row ids, blinded by both.
    round: the rounds that the sender has trained.
    given, given_bytes: the sender's current outputs for each row.
    last: the sender takes no more steps.
    heard: the checksum of the recipient's last message, excluding its `heard` field.
    """

    part: Natural
    matched: bool = False
    names: BlobName | None = None
    names_bytes: BlobBytes = 1
    yours: BlobName | None = None
    yours_bytes: BlobBytes = 1
    round: Natural = 0
    given: BlobName | None = None
    given_bytes: BlobBytes = 1
    last: bool = False
    heard: Natural = 0


def checksum(message: Columns | None) -> int:
    """Return the value that acknowledges a message; 0 for no message."""
    return 0 if message is None else zlib.crc32(msgspec.msgpack.encode(replace(message, heard=0)))
