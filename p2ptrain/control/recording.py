"""A watch as a file, one frame a line: for pictures, for tests, for whoever asks others what went wrong."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from p2ptrain.control.api import Frame
from p2ptrain.protocol.errors import ConfigError, ControlError


def frames_of(lines: Iterable[bytes]) -> Iterator[Frame]:
    """Read frames, a JSON object a line; a last line that broke off is left out.

    Raises:
        ControlError: a line is no frame.
    """
    decoder = msgspec.json.Decoder(Frame)
    for line in lines:
        try:
            yield decoder.decode(line)
        except msgspec.DecodeError as error:
            if not line.endswith(b"\n"):
                return
            raise ControlError(f"this is no frame of a daemon: {error}", "another version made it") from None


def read_recording(path: Path) -> Iterator[Frame]:
    """Read a file of frames, see `Client.lines`.

    Raises:
        ConfigError: there is no such file.
        ControlError: a line is no frame.
    """
    try:
        with path.open("rb") as file:
            yield from frames_of(file)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None
