"""Idle time from an X server."""

import ctypes
import os
import re
from contextlib import suppress
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_uint, c_uint8, c_uint32, c_void_p
from ctypes.util import find_library
from pathlib import Path
from typing import Any

import psutil

from p2ptrain.protocol.types import Seconds

SOCKETS = Path("/tmp/.X11-unix")  # noqa: S108 - where X servers listen
COOKIE = b"MIT-MAGIC-COOKIE-1"
AUTHORITY_BYTES_MAX = 65536

_DISPLAY = re.compile(r":[0-9]+(\.[0-9]+)?")

QUERY_INFO = 1
"""An opcode of the X extension MIT-SCREEN-SAVER. The reply's fifth word is the idle time."""

CHECKED = 1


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
