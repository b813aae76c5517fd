"""Time since the last user input, from a Wayland compositor or an X server."""

import ctypes
import os
import re
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_uint8, c_uint32, c_void_p
from ctypes.util import find_library
from pathlib import Path
from typing import Any

import psutil

from p2ptrain.protocol.types import Seconds

IDLE_MS = 5_000
"""The compositor sends an idle event after this long."""

COMPOSITOR_TIMEOUT_S: Seconds = 0.5

DISPLAY, REGISTRY, DONE, SEAT, NOTIFIER, NOTICE = range(1, 7)
"""This client's Wayland object ids."""

INTERFACES = {"wl_seat": SEAT, "ext_idle_notifier_v1": NOTIFIER}

SOCKETS = Path("/tmp/.X11-unix")  # noqa: S108 - where X servers listen
COOKIE = b"MIT-MAGIC-COOKIE-1"
AUTHORITY_BYTES_MAX = 65536

_DISPLAY = re.compile(r":[0-9]+(\.[0-9]+)?")

QUERY_INFO = 1
"""An opcode of the X extension MIT-SCREEN-SAVER. The reply's fifth word is the idle time."""

CHECKED = 1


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
    def is_running(self) -> bool:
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
        except OSError, struct.error:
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
                    interface = struct.pack("=I", offered[name]) + _wayland_string(name)
                    self._send(REGISTRY, 0, interface + struct.pack("=II", 1, object_id))
                self._send(NOTIFIER, 1, struct.pack("=III", NOTICE, IDLE_MS, SEAT))
                return True
        except OSError, struct.error:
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
            except BlockingIOError, TimeoutError:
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


def sessions() -> list[tuple[str, bytes]]:
    """Find X displays and cookies in the user's processes: a service has no DISPLAY or XAUTHORITY."""
    if not any(SOCKETS.glob("X*")):
        return []
    user = psutil.Process().username()
    found: dict[tuple[str, Path], None] = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process.username() == user and (named := _session_of(process)):
                found[named] = None
    return [(display, cookie) for display, file in sorted(found) for cookie in cookies(file, display)]


def _session_of(process: psutil.Process) -> tuple[str, Path] | None:
    """Return the display and authority file from a client's environment or a server's arguments."""
    args, variables = process.cmdline(), process.environ()
    display, file = variables.get("DISPLAY", ""), variables.get("XAUTHORITY", Path.home() / ".Xauthority")
    if "-auth" in args[:-1] and Path(args[0]).name.startswith("X"):
        display, file = next(filter(_DISPLAY.fullmatch, args), ""), args[args.index("-auth") + 1]
    return (display, Path(process.cwd(), file)) if _DISPLAY.fullmatch(display) else None


def cookies(file: Path, display: str) -> list[bytes]:
    """Read an authority file. Entries are a u16 family, then length-prefixed address, number, kind, data."""
    try:
        with file.open("rb") as stream:
            data = stream.read(AUTHORITY_BYTES_MAX)
    except OSError:
        return []
    found, at = [], 0
    while at < len(data):
        fields, at = [], at + 2
        for _ in range(4):
            end = at + 2 + int.from_bytes(data[at : at + 2])
            fields.append(data[at + 2 : end])
            at = end
        _, number, kind, cookie = fields
        if kind == COOKIE and number in (b"", display[1:].partition(".")[0].encode()):
            found.append(cookie)
    return found


class _Extension(ctypes.Structure):
    _fields_ = (("name", c_char_p), ("id", c_int))


class _Request(ctypes.Structure):
    _fields_ = (
        ("count", c_size_t),
        ("extension", POINTER(_Extension)),
        ("opcode", c_uint8),
        ("is_void", c_uint8),
    )


class _IoVec(ctypes.Structure):
    _fields_ = (("bytes", c_void_p), ("size", c_size_t))


class _Authority(ctypes.Structure):
    _fields_ = (("kind_size", c_int), ("kind", c_char_p), ("cookie_size", c_int), ("cookie", c_char_p))


class _Screens(ctypes.Structure):
    _fields_ = (("first", POINTER(c_uint32)), ("left", c_int), ("index", c_int))


class X11:
    """A client of the local X server. It uses libxcb, because Xlib exits the process if the server dies."""

    def __init__(self) -> None:
        self._xcb: Any = None
        self._connection: Any = None
        self._root = 0
        self._extension = _Extension(b"MIT-SCREEN-SAVER", 0)

    def idle_s(self) -> Seconds | None:
        """Return the idle time, or None if it is unavailable."""
        if self._connection is None and not self._connect():
            return None
        body = (c_uint32 * 2)(0, self._root)
        parts = (_IoVec * 3)()  # libxcb reserves the first two
        parts[2] = _IoVec(ctypes.cast(body, c_void_p), ctypes.sizeof(body))
        request = _Request(1, ctypes.pointer(self._extension), QUERY_INFO, 0)
        number = self._xcb.xcb_send_request(
            self._connection, CHECKED, byref(parts, 2 * ctypes.sizeof(_IoVec)), byref(request)
        )
        reply = self._xcb.xcb_wait_for_reply(self._connection, number, None) if number else None
        if not reply:
            self._close()
            return None
        milliseconds = ctypes.cast(reply, POINTER(c_uint32))[4]
        self._free(reply)
        return float(milliseconds / 1000)

    def _connect(self) -> bool:
        if not self._load():
            return False
        named = os.environ.get("DISPLAY", "")
        display = named if named.startswith(":") else ":0"  # a display forwarded by SSH is not local
        if named:
            return self._open(display)
        return any(self._open(*session) for session in sessions()) or self._open(display)

    def _open(self, display: str, cookie: bytes = b"") -> bool:
        """Connect; without a cookie the library looks for one."""
        authority = byref(_Authority(len(COOKIE), COOKIE, len(cookie), cookie)) if cookie else None
        self._connection = c_void_p(
            self._xcb.xcb_connect_to_display_with_auth_info(display.encode(), authority, None)
        )
        if self._xcb.xcb_connection_has_error(self._connection):
            self._close()
            return False
        setup = c_void_p(self._xcb.xcb_get_setup(self._connection))
        self._root = self._xcb.xcb_setup_roots_iterator(setup).first[0]
        return True

    def _load(self) -> bool:
        name = None if self._xcb else find_library("xcb")
        if name is None:
            return self._xcb is not None
        self._xcb = ctypes.CDLL(name)
        self._xcb.xcb_connect_to_display_with_auth_info.restype = self._xcb.xcb_get_setup.restype = c_void_p
        self._xcb.xcb_wait_for_reply.restype = c_void_p
        self._xcb.xcb_wait_for_reply.argtypes = (c_void_p, c_uint, c_void_p)
        self._xcb.xcb_setup_roots_iterator.restype = _Screens
        self._free = ctypes.CDLL(None).free
        self._free.argtypes = (c_void_p,)
        return True

    def _close(self) -> None:
        self._xcb.xcb_disconnect(self._connection)
        self._connection = None
