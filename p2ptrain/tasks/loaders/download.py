"""Gets the files of a data set from where their publisher gives them away.

What broke off goes on where it stopped, in a file with `.part`. Nothing counts before its checksum is right.
One process gets a set while others wait for it.

Shows on stderr how far something long is: a bar for people, a few lines for a log.
"""

import errno
import hashlib
import os
import shutil
import ssl
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from email.message import Message
from email.utils import parsedate_to_datetime
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from types import TracebackType
from urllib import request
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit

import certifi
from filelock import FileLock, Timeout

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.limits import GIB, KIB, MIB
from p2ptrain.protocol.types import clean
from p2ptrain.tasks.loaders import archives
from p2ptrain.tasks.loaders.catalogue import Download, Known

WIDTH = 30
REDRAW_S = 0.1
LINES = 4
"""So many lines in a log that nobody watches."""


class Progress:
    """Of `total` units, such as bytes; 0: nobody knows how many. Use it in a `with`."""

    def __init__(self, what: str, total: int, unit: str = "") -> None:
        self._what = what
        self._total = total
        self._unit = unit
        self._begun = time.monotonic()
        self._first: int | None = None
        self._shown = -1.0
        self._live = sys.stderr is not None and sys.stderr.isatty()

    def __enter__(self) -> "Progress":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live and self._shown >= 0:
            self._write("\n")

    def at(self, done: int) -> None:
        """Say how much is done. What was there at the first call counts as no work."""
        if self._first is None:
            self._first = done
        share = done / self._total if self._total else 0.0
        if self._live:
            now = time.monotonic()
            if now - self._shown >= REDRAW_S or done == self._total:
                self._shown = now
                filled = round(WIDTH * min(share, 1.0))
                bar = "#" * filled + "." * (WIDTH - filled)
                self._write(f"\r{self._what} [{bar}] {self._amount(done)}{self._remaining(done)}\x1b[K")
        elif int(share * LINES) > self._shown:
            self._shown = int(share * LINES)
            self._write(f"{self._what}: {self._amount(done)}\n")

    def _amount(self, done: int) -> str:
        if self._unit:
            return f"{done:,} of {self._total:,} {self._unit}" if self._total else f"{done:,} {self._unit}"
        return f"{done / 1e6:.1f} of {self._total / 1e6:.1f} MB" if self._total else f"{done / 1e6:.1f} MB"

    def _remaining(self, done: int) -> str:
        worked = done - (self._first or 0)
        if not self._total or worked <= 0:
            return ""
        return f", {(time.monotonic() - self._begun) * (self._total - done) / worked:.0f} s left"

    @staticmethod
    def _write(text: str) -> None:
        if sys.stderr is not None:
            sys.stderr.write(text)
            sys.stderr.flush()


OFFLINE = "P2PTRAIN_OFFLINE"
"""Where this variable is set, nothing is downloaded."""

TRIES = 4
"""So often each address is asked, each time from where the last answer broke off. A try that brings
`PROGRESS_BYTES` does not count."""

PROGRESS_BYTES = 4 * MIB

BUSY = (408, 425, 429, 500, 502, 503, 504)
BACKOFF_S, WAIT_MAX_S = 1.0, 120.0
"""A busy server is asked again when it says, or after a pause that doubles; not if it wants longer."""

TIMEOUT_S = 30.0
BLOCK_BYTES = 256 * KIB
BYTES_MAX = 2 * GIB
"""Of a file whose size is not known: eight times the largest set."""

SPARE_BYTES = 64 * MIB
"""Stays free on the disk."""

UNTRUSTED = (
    "check the clock, and log in to this network if it wants that; behind a proxy that inspects TLS name its "
    "certificate in SSL_CERT_FILE; on a Mac run Python's `Install Certificates.command`"
)

PARTIAL, UNSATISFIABLE = 206, 416


class _BrokenOffError(Exception):
    """Worth another try, after so many seconds; None: after a backoff."""

    def __init__(self, reason: str, wait_s: float | None = 0.0) -> None:
        super().__init__(reason)
        self.wait_s = wait_s


class _RefusedError(Exception):
    """This address will not give the file."""

    def __init__(self, reason: str, hint: str = "") -> None:
        super().__init__(reason)
        self.hint = hint


def fetch(known: Known, folder: Path) -> Path:
    """Get what a set lacks into a folder, and return the folder.

    Raises:
        ConfigError: no connection, no room, or other bytes than expected.
    """
    if os.environ.get(OFFLINE):
        raise ConfigError(f"nothing is downloaded, for {OFFLINE} is set")
    with writing(folder):
        folder.parent.mkdir(parents=True, exist_ok=True)
    with alone(folder, known.title):
        for file in known.downloads:
            if file.is_archive and not _is_complete(known, folder):
                archive = folder.parent / file.name
                get(file, archive, known.title)
                archives.into(folder, archive)
                archive.unlink(missing_ok=True)
            elif not file.is_archive and not (folder / file.name).is_file():
                with writing(folder):
                    folder.mkdir(exist_ok=True)
                get(file, folder / file.name, known.title)
    return folder


def unpacked(known: Known, file: Path, folder: Path) -> Path:
    """Unpack an archive that its owner got into a folder, and return the folder.

    Raises:
        ConfigError: it is not the publisher's, or cannot be unpacked.
    """
    with writing(folder):
        folder.parent.mkdir(parents=True, exist_ok=True)
    with alone(folder, known.title):
        if not _is_complete(known, folder):
            archive = next((one for one in known.downloads if one.name == file.name), None)
            if archive and _digest(file, archive.digest) != archive.digest:
                raise ConfigError(
                    f"{file} is damaged, or another archive: its checksum is wrong",
                    f"get it again from {archive.urls[0]}",
                )
            archives.into(folder, file)
    return folder


@contextmanager
def alone(folder: Path, title: str) -> Iterator[None]:
    """Keep other processes from filling the same folder; wait for one that does.

    Raises:
        ConfigError: the folder above cannot be written.
    """
    with writing(folder):
        lock = FileLock(folder.parent / f".{folder.name}.lock")
        try:
            lock.acquire(timeout=0)
        except Timeout:
            with Progress(f"waiting for another process that prepares {title}", 0) as waiting:
                waiting.at(0)
            lock.acquire()
    try:
        yield
    finally:
        lock.release()


def get(file: Download, target: Path, title: str) -> None:
    """Get one file and check it.

    Raises:
        ConfigError: it cannot be had, there is no room, or its checksum is wrong.
    """
    part = target.with_name(f"{target.name}.part")
    due, tries = dict.fromkeys(file.urls, 0.0), dict.fromkeys(file.urls, 0)
    failures, hint, most = {}, "", _size(part)
    while due:
        url = min(due, key=due.__getitem__)  # a mirror is asked before a busy server is waited for
        _wait(due.pop(url) - time.monotonic(), url)
        try:
            return _get(file, url, part, target, title)
        except _RefusedError as error:
            failures[url], hint = str(error), error.hint or hint
        except _BrokenOffError as error:
            failures[url] = str(error)
            tries[url] += _size(part) < most + PROGRESS_BYTES
            most = max(most, _size(part))
            wait_s = BACKOFF_S * 2 ** tries[url] if error.wait_s is None else error.wait_s
            if wait_s > WAIT_MAX_S:
                hint = f"try again in {wait_s / 60:.0f} minutes"
            elif tries[url] < TRIES:
                due = {url: time.monotonic() + wait_s if wait_s else 0.0} | due
    raise ConfigError("; ".join(f"getting {url} failed: {why}" for url, why in failures.items()), hint)


def _wait(seconds: float, url: str) -> None:
    if seconds > 0:
        if sys.stderr is not None:
            sys.stderr.write(f"{urlsplit(url).hostname} is busy; asking again in {seconds:.0f} s\n")
        time.sleep(seconds)


def _get(file: Download, url: str, part: Path, target: Path, title: str) -> None:
    resumed = _size(part) > 0
    _receive(file, url, part, title)
    _validator(part).unlink(missing_ok=True)
    if _digest(part, file.digest) != file.digest:
        part.unlink()
        raise (_BrokenOffError if resumed else _RefusedError)("its checksum is wrong")
    with writing(part):
        os.replace(part, target)


def _size(part: Path) -> int:
    return part.stat().st_size if part.exists() else 0


def _validator(part: Path) -> Path:
    """Return the file that says of which version `part` is the beginning (RFC 9110 13.1.5)."""
    return part.with_name(f"{part.name}.version")


def _begin(answer: HTTPResponse, block: bytes, part: Path) -> None:
    """Look at the first bytes of a whole file, before they replace what is there."""
    if block.lstrip()[:14].lower().startswith((b"<!doctype html", b"<html", b"<head", b"<meta", b"<script")):
        raise _RefusedError("a web page came in its place", "log in to this network in a browser first")
    tag = answer.headers.get("ETag", "")
    version = tag if tag.startswith('"') else answer.headers.get("Last-Modified", "")  # no weak tag
    _validator(part).write_text(version if version.isprintable() else "", "latin-1")


def _receive(file: Download, url: str, part: Path, title: str) -> None:
    """Append to what is there of a file until it is whole."""
    have = _size(part)
    if file.size and have == file.size:
        return
    if file.size and have > file.size:
        part.unlink()
        have = 0
    with _ask(url, have, part) as answer:
        if answer.status != PARTIAL:
            have = 0
        length = answer.headers.get("Content-Length", "")
        total = file.size or (have + int(length) if length.isdecimal() else 0)
        if total > BYTES_MAX:
            raise _RefusedError(f"it states {total} bytes")
        demand_room(part.parent, total - have)
        what = f"{title}, {part.name.removesuffix('.part')}"
        with writing(part), part.open("ab") as out, Progress(what, total) as progress:
            progress.at(have)
            while block := _next(answer):
                if not have:
                    _begin(answer, block, part)
                    out.truncate(0)
                have += len(block)
                if have > (total or BYTES_MAX):
                    out.truncate(0)
                    raise _RefusedError(f"it holds more than the {total} bytes expected")
                out.write(block)
                progress.at(have)
            out.flush()
            os.fsync(out.fileno())
    if have < total and answer.status != PARTIAL and length == str(have):
        part.unlink()
        raise _RefusedError(f"it gives a file of {have} bytes, not {total}")
    if have < total:
        raise _BrokenOffError(f"the connection ended after {have} of {total} bytes")


def _ask(url: str, have: int, part: Path) -> HTTPResponse:
    """Ask for a file from byte `have` on."""
    headers = {"User-Agent": "p2ptrain", "Accept-Encoding": "identity"}
    if have:
        headers["Range"] = f"bytes={have}-"
        if _size(_validator(part)):
            headers["If-Range"] = _validator(part).read_text("latin-1")
    try:
        answer: HTTPResponse = _opener().open(request.Request(url, headers=headers), timeout=TIMEOUT_S)  # noqa: S310 - the opener knows no other schemes than these
    except HTTPError as error:
        error.close()
        if error.code == UNSATISFIABLE and have:
            part.unlink(missing_ok=True)
            raise _BrokenOffError("the file has another size now") from None
        said = f"the server answers {error.code} {clean(str(error.reason))}"
        if error.code in BUSY or "Retry-After" in error.headers:
            raise _BrokenOffError(said, _retry_after(error.headers)) from None
        raise _RefusedError(said) from None
    except (URLError, HTTPException, OSError, ValueError) as error:
        why = getattr(error, "reason", None) or error
        said = f"no connection to {urlsplit(url).hostname} ({why})"
        if isinstance(why, ConnectionResetError | ssl.SSLEOFError):
            raise _BrokenOffError(said, None) from None
        raise _RefusedError(
            said, UNTRUSTED if isinstance(why, ssl.SSLCertVerificationError) else ""
        ) from None
    if answer.status == PARTIAL and not answer.headers.get("Content-Range", "").startswith(f"bytes {have}-"):
        answer.close()
        part.unlink(missing_ok=True)
        raise _BrokenOffError("the server gives another part than it was asked for")
    return answer


def _retry_after(headers: Message) -> float | None:
    """Read seconds, or a date by the server's own clock (RFC 9110 10.2.3)."""
    text, read = headers.get("Retry-After", "").strip(), parsedate_to_datetime
    try:
        seconds = (
            float(text) if text.isdecimal() else (read(text) - read(headers.get("Date", ""))).total_seconds()
        )
    except (TypeError, ValueError, OverflowError):
        return None
    return seconds if seconds > 0 else None


def _next(answer: HTTPResponse) -> bytes:
    try:
        return answer.read(BLOCK_BYTES)
    except (HTTPException, OSError) as error:
        raise _BrokenOffError(f"the connection broke ({error})") from None


def _opener() -> request.OpenerDirector:
    """Speak http and https, through the proxy of the environment; no files, no ftp."""
    opener = request.OpenerDirector()
    context = ssl.create_default_context()
    context.load_verify_locations(certifi.where())  # python.org's Python for macOS has no roots of its own
    opener.add_handler(request.HTTPSHandler(context=context))
    for handler in (
        request.ProxyHandler,
        request.HTTPHandler,
        request.HTTPRedirectHandler,
        request.HTTPErrorProcessor,
        request.HTTPDefaultErrorHandler,
        request.UnknownHandler,
    ):
        opener.add_handler(handler())
    return opener


def _is_complete(known: Known, folder: Path) -> bool:
    return any(all((folder / name).is_file() for name in layout) for layout in known.layouts)


def _digest(file: Path, expected: str) -> str:
    kind = "md5" if len(expected) == 32 else "sha256"
    with file.open("rb") as content:
        return hashlib.file_digest(content, lambda: hashlib.new(kind, usedforsecurity=False)).hexdigest()


def demand_room(folder: Path, size: int) -> None:
    """Demand so many bytes of a disk.

    Raises:
        ConfigError: it has too little room.
    """
    free = shutil.disk_usage(folder).free
    if size + SPARE_BYTES > free:
        raise ConfigError(
            f"{folder} has {free / 1e6:.0f} MB left, and {(size + SPARE_BYTES) / 1e6:.0f} MB are needed",
            "make room there, or put the files into a folder elsewhere and name it with --data",
        )


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Turn what goes wrong while a file is written into a sentence.

    Raises:
        ConfigError: no room, no right to write, or another fault of the disk.
    """
    try:
        yield
    except OSError as error:
        full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        why = "the disk is full" if full else error.strerror or str(error)
        raise ConfigError(
            f"{path} cannot be written: {why}",
            "make room there, or put the files into a folder elsewhere and name it with --data",
        ) from None
