"""A command in a pseudo-terminal, at which a test reads and types as a person would."""

import os
import re
import subprocess
from contextlib import suppress
from threading import Thread

from lab.daemon.helpers import until

ESCAPE_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """Linux only. The terminal controls the command, so Ctrl+C works."""

    def __init__(self, command, columns=0, **options):
        import termios

        self._keyboard, screen = os.openpty()
        termios.tcsetwinsize(screen, (40, columns))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), screen)
        self.process = subprocess.Popen(["setsid", "--ctty", *map(str, command)], **streams, **options)
        os.close(screen)
        self._output, self._seen = b"", 0
        self._reader = Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with suppress(OSError):  # the command has ended
            while chunk := os.read(self._keyboard, 4096):
                self._output += chunk

    @property
    def text(self):
        return ESCAPE_CODES.sub("", self._output.decode(errors="replace"))

    def expect(self, pattern, patience_s=120):
        """Wait for a text that follows the last one expected, and return its match."""

        def find():
            is_open = self._reader.is_alive()
            found = re.compile(pattern).search(self.text, self._seen)
            assert found or is_open, f"it ended without showing {pattern}"
            return found

        try:
            found = until(find, f"it does not show {pattern}", patience_s)
        except AssertionError as error:
            error.add_note(self.text[-3000:])
            raise
        self._seen = found.end()
        return found

    def type(self, keys):
        os.write(self._keyboard, keys if isinstance(keys, bytes) else keys.encode())

    def answer(self, question, line=""):
        self.expect(re.escape(question) + r"[^\n]*: ")
        self.type(line + "\n")

    def close(self):
        self.process.kill()
        self.process.wait()
        self._reader.join(10)
        os.close(self._keyboard)
