"""Idle time from a Wayland compositor."""

import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from p2ptrain.protocol.types import Seconds

IDLE_MS = 5_000
"""The compositor sends an idle event after this long."""

COMPOSITOR_TIMEOUT_S: Seconds = 0.5

DISPLAY, REGISTRY, DONE, SEAT, NOTIFIER, NOTICE = range(1, 7)
"""This client's Wayland object ids."""

INTERFACES = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}


class Wayland:
    """A client of ext-idle-notify-v1, which KDE and Sway support but GNOME does not.

    A video that keeps the screen on counts as activity. `folder` holds the compositor's socket and defaults
    to XDG_RUNTIME_DIR.
    """

    def __init__(self, folder: str | None = None) -> None:
        self._folder = folder or os.environ.get("XDG_RUNTIME_DIR", "")
        self._socket: socket.socket | None = None
        self._buffer = b""
        self._idle_since: Seconds | None = None

    @property
    def is_here(self) -> bool:
        """Whether a compositor is running, even one without idle notifications."""
        return self._socket_path() is not None

    def idle_s(self, now: Seconds) -> Seconds | None:
        """Return the idle time at the monotonic time `now`: 0 below IDLE_MS, None if unavailable."""
        if self._socket is None and not self._connect():
            return None
        try:
            for sender, event, _ in self._events(0.0):
                if sender == NOTICE:
                    self._idle_since = now - IDLE_MS / 1000 if event == 0 else None
                elif sender == DISPLAY and event == 0:
                    raise ConnectionError("the compositor reported an error")
        except (OSError, struct.error):
            self._close()
            return None
        return 0.0 if self._idle_since is None else now - self._idle_since

    def _socket_path(self) -> Path | None:
        named = os.environ.get("WAYLAND_DISPLAY")
        folder = Path(self._folder) if self._folder else None
        if folder is None:
            return None
        paths = [folder / named] if named else sorted(folder.glob("wayland-[0-9]"))
        return next((path for path in paths if path.exists()), None)

    def _connect(self) -> bool:
        path = self._socket_path()
        if path is None:
            return False
        self._socket, self._buffer, self._idle_since = socket.socket(socket.AF_UNIX), b"", None
        try:
            self._socket.settimeout(COMPOSITOR_TIMEOUT_S)
            self._socket.connect(str(path))
            self._send(DISPLAY, 1, struct.pack("=I", REGISTRY))
            self._send(DISPLAY, 0, struct.pack("=I", DONE))
            offered = self._globals()
            if offered.keys() >= INTERFACES.keys():
                for name, object_id in INTERFACES.items():  # new ids must be used in order
                    body = (
                        struct.pack("=I", offered[name])
                        + _wayland_string(name)
                        + struct.pack("=II", 1, object_id)
                    )
                    self._send(REGISTRY, 0, body)
                self._send(NOTIFIER, 1, struct.pack("=III", NOTICE, IDLE_MS, SEAT))
                return True
        except (OSError, struct.error):
            pass
        self._close()
        return False

    def _globals(self) -> dict[str, int]:
        """Return the compositor's global objects by interface name."""
        offered: dict[str, int] = {}
        for sender, event, body in self._events(COMPOSITOR_TIMEOUT_S):
            if sender == DONE:
                break
            if sender != REGISTRY or event != 0:
                continue
            number, size = struct.unpack_from("=II", body)
            name = body[8 : 8 + size - 1].decode(errors="replace")
            offered.setdefault(name, number)
        return offered

    def _send(self, to: int, request: int, body: bytes) -> None:
        assert self._socket is not None
        self._socket.sendall(struct.pack("=II", to, (8 + len(body)) << 16 | request) + body)

    def _events(self, wait_s: Seconds) -> Iterator[tuple[int, int, bytes]]:
        """Yield each event's sender, opcode and body. With `wait_s` 0, do not block."""
        assert self._socket is not None
        self._socket.settimeout(wait_s)
        while True:
            while len(self._buffer) >= 8:
                sender, head = struct.unpack_from("=II", self._buffer)
                size = head >> 16
                if size < 8:
                    raise ConnectionError("invalid Wayland message")
                if len(self._buffer) < size:
                    break
                body, self._buffer = self._buffer[8:size], self._buffer[size:]
                yield sender, head & 0xFFFF, body
            try:
                data = self._socket.recv(4096)
            except (BlockingIOError, TimeoutError):
                return
            if not data:
                raise ConnectionError("the compositor is gone")
            self._buffer += data

    def _close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None


def _wayland_string(text: str) -> bytes:
    data = text.encode() + b"\0"
    return struct.pack("=I", len(data)) + data + bytes(-len(data) % 4)
