"""Recordings: files with one frame per line, which `p2ptrain top --recorded FILE` replays."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from p2ptrain.control.api import Frame
from p2ptrain.protocol.errors import ControlError, reading


def frames_of(lines: Iterable[bytes]) -> Iterator[Frame]:
    """Decode one frame per line, ignoring a truncated last line.

    Raises:
        ControlError: a line is not a frame.
    """
    decoder = msgspec.json.Decoder(Frame)
    for line in lines:
        try:
            yield decoder.decode(line)
        except msgspec.DecodeError as error:
            if not line.endswith(b"\n"):
                return
            raise ControlError(f"invalid frame: {error}", "it may come from another version") from None


def read_recording(path: Path) -> Iterator[Frame]:
    """Read a file of frames; see `Client.lines`.

    Raises:
        ConfigError: the file cannot be read.
        ControlError: a line is not a frame.
    """
    with reading(path), path.open("rb") as file:
        yield from frames_of(file)
