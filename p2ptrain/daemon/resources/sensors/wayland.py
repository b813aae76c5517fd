"""How long ago somebody was at the screen, by a Wayland compositor: KDE, Sway and others, not GNOME.

The protocol is ext-idle-notify-v1. It counts a film that keeps the screen on as use.
"""

import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from p2ptrain.protocol.types import Seconds

IDLE_MS = 5_000
"""The compositor speaks up after so long."""

ANSWER_S: Seconds = 0.5

DISPLAY, REGISTRY, DONE, SEAT, NOTIFIER, NOTICE = range(1, 7)
"""Numbers that this client gives to objects."""

WANTED = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}


class Wayland:
    """A connection to the compositor.

    Args:
        folder: where its socket is, XDG_RUNTIME_DIR by default.
    """

    def __init__(self, folder: str | None = None) -> None:
        self._folder = folder or os.environ.get("XDG_RUNTIME_DIR", "")
        self._socket: socket.socket | None = None
        self._rest = b""
        self._idle_since: Seconds | None = None

    @property
    def is_here(self) -> bool:
        """Whether there is a compositor, whatever it can."""
        return self._place() is not None

    def idle_s(self, now: Seconds) -> Seconds | None:
        """Return it, 0 for less than a few seconds; None: there is no compositor, or it does not say.

        now: monotonic.
        """
        if self._socket is None and not self._connect():
            return None
        try:
            for sender, event, _ in self._events(0.0):
                if sender == NOTICE:
                    self._idle_since = now - IDLE_MS / 1000 if event == 0 else None
                elif sender == DISPLAY and event == 0:
                    raise ConnectionError("the compositor found a fault")
        except (OSError, struct.error):
            self._close()
            return None
        return 0.0 if self._idle_since is None else now - self._idle_since

    def _place(self) -> Path | None:
        named = os.environ.get("WAYLAND_DISPLAY")
        folder = Path(self._folder) if self._folder else None
        if folder is None:
            return None
        paths = [folder / named] if named else sorted(folder.glob("wayland-[0-9]"))
        return next((path for path in paths if path.exists()), None)

    def _connect(self) -> bool:
        place = self._place()
        if place is None:
            return False
        self._socket, self._rest, self._idle_since = socket.socket(socket.AF_UNIX), b"", None
        try:
            self._socket.settimeout(ANSWER_S)
            self._socket.connect(str(place))
            self._say(DISPLAY, 1, struct.pack("=I", REGISTRY))
            self._say(DISPLAY, 0, struct.pack("=I", DONE))
            offered = self._globals()
            if offered.keys() >= WANTED.keys():
                for name, own in WANTED.items():  # a compositor takes new numbers in their order only
                    self._say(
                        REGISTRY,
                        0,
                        struct.pack("=I", offered[name]) + _text(name) + struct.pack("=II", 1, own),
                    )
                self._say(NOTIFIER, 1, struct.pack("=III", NOTICE, IDLE_MS, SEAT))
                return True
        except (OSError, struct.error):
            pass
        self._close()
        return False

    def _globals(self) -> dict[str, int]:
        """Return what the compositor offers, with its numbers."""
        offered: dict[str, int] = {}
        for sender, event, body in self._events(ANSWER_S):
            if sender == DONE:
                break
            if sender != REGISTRY or event != 0:
                continue
            number, size = struct.unpack_from("=II", body)
            name = body[8 : 8 + size - 1].decode(errors="replace")
            offered.setdefault(name, number)
        return offered

    def _say(self, to: int, request: int, body: bytes) -> None:
        assert self._socket is not None
        self._socket.sendall(struct.pack("=II", to, (8 + len(body)) << 16 | request) + body)

    def _events(self, wait_s: Seconds) -> Iterator[tuple[int, int, bytes]]:
        """Yield sender, number and body of what comes; `wait_s` 0: of what is there already."""
        assert self._socket is not None
        self._socket.settimeout(wait_s)
        while True:
            while len(self._rest) >= 8:
                sender, head = struct.unpack_from("=II", self._rest)
                size = head >> 16
                if size < 8:
                    raise ConnectionError("this is no Wayland")
                if len(self._rest) < size:
                    break
                body, self._rest = self._rest[8:size], self._rest[size:]
                yield sender, head & 0xFFFF, body
            try:
                data = self._socket.recv(4096)
            except (BlockingIOError, TimeoutError):
                return
            if not data:
                raise ConnectionError("the compositor is gone")
            self._rest += data

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None


def _text(text: str) -> bytes:
    data = text.encode() + b"\0"
    return struct.pack("=I", len(data)) + data + bytes(-len(data) % 4)
