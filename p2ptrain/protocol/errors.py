"""The exception hierarchy, and the offences that a peer can commit."""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum


class P2PTrainError(Exception):
    """An error for the user: `message` states the problem and `hint` how to fix it."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    def __str__(self) -> str:
        return f"{self.message}\n{self.hint}" if self.hint else self.message


class Offence(StrEnum):
    """A protocol violation by a peer. The values are shown to users and must not change."""

    MALFORMED = "malformed message"
    OVERSIZED = "oversized message"
    FORGED = "wrong signature"
    FOREIGN = "certificate of another swarm"
    OUT_OF_RANGE = "number out of range"
    REPLAYED = "replayed message"
    FLOODING = "too many messages"
    BAD_WEIGHTS = "weights that do not fit or are not finite"
    WRONG_BYTES = "bytes that do not match their hash"
    FALSE_CLAIM = "weights worse than claimed"


class ProtocolError(P2PTrainError):
    """This node or a peer violated the protocol."""


class LocalProtocolError(ProtocolError):
    """This node violated the protocol, which is a bug."""


class RemoteProtocolError(ProtocolError):
    """A peer violated the protocol. Its message is dropped and `offence` is recorded against it."""

    def __init__(self, offence: Offence, detail: str) -> None:
        super().__init__(f"{offence}: {detail}")
        self.offence = offence
        self.detail = detail


class ManifestError(P2PTrainError):
    """The swarm needs a version, strategy or task that is not installed."""


class InviteError(P2PTrainError):
    """The invite is mistyped, expired, forged, used up or from another version."""


class RefusedError(P2PTrainError):
    """The other side refused the request."""


class UnreachableError(P2PTrainError):
    """No peer responded."""


class WeightsError(P2PTrainError):
    """Weights do not fit the model, are not finite, or differ from what was offered."""


class ConfigError(P2PTrainError):
    """A setting is invalid. The message gives its location and the closest known name."""


class ControlError(P2PTrainError):
    """The daemon refused a command or did not receive it."""


class NotRunningError(ControlError):
    """No daemon is running in this home folder."""


class NoAnswerError(ControlError):
    """The daemon is running but does not respond."""


@contextmanager
def reading(path: object, hint: str = "") -> Iterator[None]:
    """Turn a failure to read `path` into a ConfigError."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}", hint) from None


@contextmanager
def writing(path: object) -> Iterator[None]:
    """Turn a failure to write `path` into a ConfigError. A closed pipe is not a failure."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from None
