"""Hears of logoff, shutdown, Ctrl+C and a closed terminal on Windows, which sends no signals for them.

A process that has loaded user32.dll learns of logoff only through a top-level window, so there is a hidden
one. Windows ends the process as soon as a handler returns, so the handlers wait until the daemon has stopped.
Sources: Microsoft's "Application Shutdown Changes in Windows Vista" and "SetConsoleCtrlHandler".
"""

import ctypes
import sys
from collections.abc import Callable
from ctypes import byref, c_int, c_ssize_t, c_void_p, wintypes
from threading import Event, Thread

from p2ptrain.daemon.reporting.logs import logger
from p2ptrain.protocol.types import Seconds

assert sys.platform == "win32"

TITLE = "p2ptrain"

WM_CLOSE, WM_QUERYENDSESSION, WM_QUIT, WM_ENDSESSION = 0x10, 0x11, 0x12, 0x16
CTRL_C_EVENT, CTRL_BREAK_EVENT = 0, 1
GWLP_WNDPROC = -4

FIRST_TO_HEAR = 0x3FF
"""The highest shutdown level for applications. The trainer and the venv's launcher must outlive the save."""

HAND_OVER_S: Seconds = 15.0
"""Half of the time that a forced shutdown gives a program that has stated a reason."""

MESSAGE = wintypes.HWND, wintypes.UINT, wintypes.WPARAM, wintypes.LPARAM
WindowProcedure = ctypes.WINFUNCTYPE(c_ssize_t, *MESSAGE)
ConsoleHandler = ctypes.WINFUNCTYPE(wintypes.BOOL, wintypes.DWORD)

kernel = ctypes.WinDLL("kernel32")
user = ctypes.WinDLL("user32")
user.CreateWindowExW.argtypes = c_int, *[wintypes.LPCWSTR] * 2, *[c_int] * 5, *[c_void_p] * 4
user.CreateWindowExW.restype = wintypes.HWND
user.SetWindowLongPtrW.argtypes = wintypes.HWND, c_int, WindowProcedure
user.DefWindowProcW.argtypes = user.PostMessageW.argtypes = MESSAGE
user.DefWindowProcW.restype = c_ssize_t
user.DestroyWindow.argtypes = (wintypes.HWND,)
user.ShutdownBlockReasonCreate.argtypes = wintypes.HWND, wintypes.LPCWSTR


class Session:
    """Calls back from other threads. `leave` gets the time that may go into handing work over."""

    def __init__(self, interrupt: Callable[[], object], leave: Callable[[Seconds], object]) -> None:
        self._interrupt = interrupt
        self._leave = leave
        self._listening = Event()
        self._stopped = Event()
        self._window: int | None = None
        self._thread = Thread(target=self._pump, name="session", daemon=True)
        # Windows holds only the addresses of these.
        self._procedure = WindowProcedure(self._on_message)
        self._handler = ConsoleHandler(self._on_console)

    def __enter__(self) -> None:
        kernel.SetProcessShutdownParameters(FIRST_TO_HEAR, 0)
        kernel.SetConsoleCtrlHandler(self._handler, True)
        self._thread.start()
        self._listening.wait()

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        kernel.SetConsoleCtrlHandler(self._handler, False)
        if self._window:
            user.PostMessageW(self._window, WM_QUIT, 0, 0)
        self._thread.join()

    def _pump(self) -> None:
        try:
            self._window = user.CreateWindowExW(0, "Static", TITLE, 0, 0, 0, 0, 0, None, None, None, None)
            if not self._window:
                logger.info("there is no desktop, so nothing is saved at logoff; use `p2ptrain stop`")
                return
            user.SetWindowLongPtrW(self._window, GWLP_WNDPROC, self._procedure)
            # Without a reason, a program with no visible window gets five seconds.
            user.ShutdownBlockReasonCreate(self._window, "p2ptrain is saving its work")
        finally:
            self._listening.set()
        message = wintypes.MSG()
        while user.GetMessageW(byref(message), None, 0, 0) > 0:
            user.DispatchMessageW(byref(message))
        user.DestroyWindow(self._window)

    def _on_message(self, window: int, message: int, first: int, second: int) -> int:
        if message == WM_QUERYENDSESSION:
            return 1  # go on training, since another program may still refuse
        if message == WM_CLOSE or (message == WM_ENDSESSION and first):  # `taskkill` sends the first
            self._leave_and_wait(HAND_OVER_S)
            return 0
        return int(user.DefWindowProcW(window, message, first, second))

    def _on_console(self, event: int) -> bool:
        if event in (CTRL_C_EVENT, CTRL_BREAK_EVENT):
            self._interrupt()
        else:
            self._leave_and_wait(0.0)  # a closed terminal leaves five seconds, which the checkpoint needs
        return True

    def _leave_and_wait(self, hand_over_s: Seconds) -> None:
        if not self._stopped.is_set():
            self._leave(hand_over_s)
            self._stopped.wait()
