"""Messages of `federated`."""

import zlib
from typing import Annotated

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, PeerName


class Task(Message, frozen=True):
    """The coordinator announces the global weights of a round.

    asked: whether the recipient takes part; otherwise it waits.
    last: no member has steps left, so these weights are the result.
    got: the number of the recipient's last received update; 0 if none.
    deadline_s: after this time a client stops training and submits; 0 means no deadline yet.
    control, control_bytes: SCAFFOLD's global control variate, the mean delta per step.
    counted: the number of the recipient's update in that variate; 0 if none.
    steps: the length of this round; 0 follows the settings.
    """

    term: Natural
    round: Natural
    blob: BlobName
    size_bytes: BlobBytes
    asked: bool = True
    last: bool = False
    got: Natural = 0
    deadline_s: Annotated[float, Meta(ge=0.0, le=1e6)] = 0.0
    control: BlobName | None = None
    control_bytes: BlobBytes = 1
    counted: Natural = 0
    steps: Natural = 0


class Update(Message, frozen=True):
    """A client submits its delta and asks for the next task.

    number: identifies this update; 0 if there has been none.
    step: the client's total steps.
    blob, size_bytes: the delta from the round's weights; None if the job produced nothing.
    steps, samples: the work behind the delta.
    loss: the client's validation loss after training.
    train_loss: the mean training loss in this round.
    """

    term: Natural
    round: Natural
    number: Natural
    step: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    steps: Natural = 0
    samples: Natural = 0
    loss: Number = 0.0
    train_loss: Number = 0.0


class Known(Message, frozen=True):
    """Informs an out-of-date peer of another coordinator or of other global weights.

    holder: the term's coordinator, as far as the sender knows.
    """

    term: Natural
    round: Natural
    blob: BlobName | None = None
    size_bytes: BlobBytes = 1
    holder: PeerName | None = None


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
