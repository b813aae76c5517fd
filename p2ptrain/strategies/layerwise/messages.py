"""Messages between layer-wise workers and their coordinator."""

from p2ptrain.protocol.messages import BlobBytes, BlobName, Message, Natural, Number, Offer


class Lead(Message, frozen=True):
    """The sender coordinates this term and requests the recipient's newest weights."""

    term: Natural


class Here(Message, frozen=True):
    """The sender is idle and reports its newest global weights.

    term: the term of the coordinator addressed.
    round: the round that starts from these weights; meaningless without `newest`.
    left: the sender's remaining steps.
    newest: the weights, with the loss that the sender measured.
    """

    term: Natural
    round: Natural
    left: Natural
    newest: Offer | None = None


class Assign(Message, frozen=True):
    """Asks a worker to train a block of layers from the global weights.

    term: the coordinator's term.
    round: counts merges.
    blob, size_bytes: the global weights, held by the sender.
    loss: their loss, as measured by the sender.
    begin, end: the layers, as a half-open range.
    steps: the steps to take; 0 means that these are the final weights.
    """

    term: Natural
    round: Natural
    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    begin: Natural
    end: Natural
    steps: Natural


class Result(Message, frozen=True):
    """A worker's trained block.

    term: the term of the coordinator addressed.
    round, base: the round and the weights that training started from.
    begin, end: the layers, as a half-open range.
    blob, size_bytes: the weights of these layers.
    loss: the loss of the whole model with them, as measured by the sender.
    steps: the steps taken.
    seconds: the time that they took.
    left: the sender's remaining steps.
    """

    term: Natural
    round: Natural
    base: BlobName
    begin: Natural
    end: Natural
    blob: BlobName
    size_bytes: BlobBytes
    loss: Number
    steps: Natural
    seconds: Number
    left: Natural
