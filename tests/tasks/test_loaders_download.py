"""Downloads from a local server: complete, resumed, refused, corrupt and concurrent."""

import errno
import hashlib
import io
import shutil
import socket
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2ptrain.data.loaders import download, files
from p2ptrain.data.loaders.catalogue import SETS, DatasetInfo, Download
from p2ptrain.data.loaders.download import StderrProgress
from p2ptrain.protocol.errors import ConfigError

CONTENT = bytes(range(256)) * 4096


class Server(ThreadingHTTPServer):
    """Serves `content`, and records the Range header of each request."""

    content = CONTENT
    breaks_after: int | None = None
    ranges = True
    status = 200
    states_length = True
    shifted = 0

    busy: tuple[str, ...] = ()
    version = '"a"'

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[str] = []

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/x"


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        server = self.server
        server.requests.append(self.headers.get("Range", ""))
        if server.busy:
            wait, *server.busy = server.busy
            self.send_response_only(429)
            self.send_header("Date", "Mon, 14 Dec 2026 12:00:00 GMT")
            self.send_header("Retry-After", wait)
            self.end_headers()
            return
        if server.status != 200:
            self.send_error(server.status)
            return
        begin = int(server.requests[-1].removeprefix("bytes=").removesuffix("-") or 0) if server.ranges else 0
        begin = begin if self.headers.get("If-Range", server.version) == server.version else 0
        if begin >= len(server.content):
            self.send_error(416)
            return
        body = server.content[begin:]
        self.send_response(206 if begin else 200)
        self.send_header("ETag", server.version)
        if begin:
            place = begin + server.shifted
            self.send_header(
                "Content-Range", f"bytes {place}-{len(server.content) - 1}/{len(server.content)}"
            )
        if server.states_length:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[: server.breaks_after])

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    for name in ("P2PTRAIN_OFFLINE", "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.delenv(name, raising=False)
    one = Server()
    one.waits = []
    monkeypatch.setattr(download, "time", SimpleNamespace(monotonic=time.monotonic, sleep=one.waits.append))
    thread = threading.Thread(target=one.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield one
    one.shutdown()
    thread.join()
    one.server_close()


@pytest.fixture
def dead_url() -> str:
    """The URL of a port that was just closed."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    return f"http://127.0.0.1:{port}/x"


def toy(
    server: Server, *, size: int = len(CONTENT), content: bytes = CONTENT, name: str = "a"
) -> DatasetInfo:
    found = Download(name, (server.url,), size, files.digest(content, "0" * 32))
    return DatasetInfo("Toy", (("a",),), ("toy",), downloads=(found,))


def test_a_file_is_downloaded_once(server, monkeypatch, capsys):
    monkeypatch.setitem(SETS, "toy", toy(server))
    folder = files.find("toy")
    assert (folder / "a").read_bytes() == CONTENT
    assert files.find("toy") == folder
    assert server.requests == [""]
    assert "downloading Toy, a" in capsys.readouterr().err
    assert sorted(path.name for path in folder.iterdir()) == [".seal", "a"]


@pytest.mark.parametrize(("name", "downloads"), [("a", 2), (".seal", 1)])
def test_a_file_that_was_cut_is_downloaded_again(server, monkeypatch, name, downloads):
    digests = {"a": hashlib.sha256(CONTENT).hexdigest()}
    monkeypatch.setitem(SETS, "toy", replace(toy(server), digests=digests))
    file = files.find("toy") / name
    file.write_bytes(file.read_bytes()[:10])
    assert (files.find("toy") / "a").read_bytes() == CONTENT
    assert len(server.requests) == downloads


@pytest.mark.parametrize("size", [len(CONTENT), 0])
def test_an_interrupted_download_resumes(server, tmp_path, size):
    server.breaks_after = 400_000
    download.fetch(toy(server, size=size), tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT
    assert server.requests == ["", "bytes=400000-", "bytes=800000-"]


def test_a_partial_file_is_reused(server, tmp_path):
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy" / "a.part").write_bytes(CONTENT[:1000])
    download.fetch(toy(server), tmp_path / "toy")
    assert server.requests == ["bytes=1000-"]
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT
    (tmp_path / "toy" / "a").rename(tmp_path / "toy" / "a.part")
    download.fetch(toy(server), tmp_path / "toy")
    assert server.requests == ["bytes=1000-"]


@pytest.mark.parametrize("left", [b"wrong" * 100, CONTENT + b"too long", CONTENT[:-1] + b"!"])
@pytest.mark.parametrize("size", [len(CONTENT), 0])
def test_a_corrupt_partial_file_is_replaced(server, tmp_path, left, size):
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy" / "a.part").write_bytes(left)
    download.fetch(toy(server, size=size), tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT


def test_a_damaged_download_can_be_deleted_and_fetched_again(server, monkeypatch):
    monkeypatch.setitem(SETS, "toy", toy(server))
    damaged = files.find("toy") / "a"
    damaged.write_bytes(b"")
    with pytest.raises(ConfigError, match="delete"):
        files.read(damaged)
    damaged.unlink()
    assert files.read(files.find("toy") / "a") == CONTENT


def test_a_download_restarts_without_range_support(server, tmp_path):
    server.ranges = False
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy" / "a.part").write_bytes(CONTENT[:1000])
    download.fetch(toy(server), tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT


def test_a_wrong_range_is_rejected(server, tmp_path):
    server.shifted = 5
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy" / "a.part").write_bytes(CONTENT[:1000])
    download.fetch(toy(server), tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT
    assert server.requests == ["bytes=1000-", ""]


def refused(known: DatasetInfo, folder: Path) -> str:
    with pytest.raises(ConfigError) as error:
        download.fetch(known, folder)
    assert not (folder / "a").exists()
    return error.value.message


def test_wrong_bytes_are_refused_and_not_kept(server, tmp_path):
    server.content = CONTENT[:-1] + b"!"
    assert "checksum" in refused(toy(server), tmp_path / "toy")
    assert list((tmp_path / "toy").iterdir()) == []
    assert server.requests == [""]


def test_an_oversized_reply_is_not_written(server, tmp_path):
    server.content = CONTENT * 2
    assert "more than the 1048576 bytes" in refused(toy(server), tmp_path / "toy")
    assert sum(path.stat().st_size for path in (tmp_path / "toy").glob("*.part")) == 0


def test_retries_are_limited(server, tmp_path):
    server.breaks_after = 1000
    message = refused(toy(server), tmp_path / "toy")
    assert str(1000 * download.TRIES) in message
    assert (tmp_path / "toy" / "a.part").stat().st_size == 1000 * download.TRIES


def test_truncation_without_content_length_is_detected(server, tmp_path):
    server.states_length = False
    server.breaks_after = 1000
    assert "checksum" in refused(toy(server, size=0), tmp_path / "toy")


@pytest.mark.parametrize("status", [404, 403, 500])
def test_an_http_error_is_reported(server, tmp_path, status):
    server.status = status
    message = refused(toy(server), tmp_path / "toy")
    assert server.url in message
    assert f" {status} " in message


def test_a_mirror_is_tried(server, tmp_path, dead_url):
    known = toy(server)
    (one,) = known.downloads
    twice = Download(one.name, (dead_url, server.url), one.size, one.digest)
    download.fetch(DatasetInfo("Toy", known.layouts, ("toy",), downloads=(twice,)), tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT


def test_a_failed_connection_suggests_a_manual_download(server, monkeypatch, dead_url):
    known = toy(server)
    nowhere = Download("a", (dead_url,), 5, known.downloads[0].digest)
    monkeypatch.setitem(SETS, "toy", DatasetInfo("Toy", (("a",),), ("toy",), downloads=(nowhere,)))
    with pytest.raises(ConfigError) as error:
        files.find("toy")
    assert "Toy" in error.value.message
    assert "no connection" in error.value.message
    assert "--data" in error.value.hint


def test_only_http_is_supported(server, tmp_path, dead_url):
    (tmp_path / "local").write_bytes(CONTENT)
    for url in ((tmp_path / "local").as_uri(), dead_url.replace("http", "ftp"), "nothing"):
        assert "unknown url type" in refused(toy(SimpleNamespace(url=url)), tmp_path / "toy")


def test_a_full_disk_is_reported_before_and_while_writing(server, tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=1_000_000))
        assert "68 MB" in refused(toy(server), tmp_path / "toy")

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(download.os, "fsync", full)
    assert "disk is full" in refused(toy(server), tmp_path / "toy")


def test_an_unwritable_folder_is_reported(server, tmp_path):
    (tmp_path / "file").write_text("")
    assert "cannot be written" in refused(toy(server), tmp_path / "file" / "toy")


def test_an_archive_is_unpacked_and_deleted(server, tmp_path):
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as tar:
        for name in ("top/a", "top/b"):
            member = tarfile.TarInfo(name)
            member.size = 3
            tar.addfile(member, io.BytesIO(b"abc"))
    server.content = out.getvalue()
    known = toy(server, size=len(server.content), content=server.content, name="toy.tar.gz")
    download.fetch(known, tmp_path / "toy")
    assert (tmp_path / "toy" / "a").read_bytes() == b"abc"
    assert not (tmp_path / "toy.tar.gz").exists()
    download.fetch(known, tmp_path / "toy")
    assert len(server.requests) == 1


def fetch_in_another_process(url: str, folder: Path) -> None:
    found = Download("a", (url,), len(CONTENT), files.digest(CONTENT, "0" * 32))
    download.fetch(DatasetInfo("Toy", (("a",),), ("toy",), downloads=(found,)), folder)


def test_concurrent_callers_download_once(server, tmp_path):
    threads = [
        threading.Thread(target=fetch_in_another_process, args=(server.url, tmp_path / "toy"))
        for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (tmp_path / "toy" / "a").read_bytes() == CONTENT
    assert server.requests == [""]


def test_another_process_is_waited_for(server, tmp_path, capsys):
    code = "import sys, importlib.util as u; s = u.spec_from_file_location('t', sys.argv[1]); "
    code += "t = u.module_from_spec(s); s.loader.exec_module(t); "
    code += "t.fetch_in_another_process(sys.argv[2], t.Path(sys.argv[3]))"
    words = [sys.executable, "-c", code, __file__, server.url, str(tmp_path / "toy")]
    with download.locked(tmp_path / "toy", "Toy"):
        other = subprocess.Popen(words, stderr=subprocess.PIPE)
        assert other.stderr is not None
        assert b"waiting" in other.stderr.readline()
        with pytest.raises(subprocess.TimeoutExpired):
            other.wait(0.3)
        assert server.requests == []
    other.communicate()
    assert other.returncode == 0
    assert server.requests == [""]


def test_progress_is_a_bar_on_a_terminal_and_a_line_otherwise(monkeypatch, capsys):
    with StderrProgress("Toy", 1_000_000) as progress:
        for done in range(0, 1_000_001, 10_000):
            progress.at(done)
    assert capsys.readouterr().err == "Toy\n"
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    with StderrProgress("Toy", 1_000_000) as progress:
        progress.at(400_000)
        progress.at(1_000_000)
    shown = capsys.readouterr().err
    assert "Toy: 100%" in shown
    assert "1.00M/1.00M" in shown
    assert shown.endswith("\n")
    monkeypatch.setattr(sys, "stderr", None)
    with StderrProgress("Toy", 0) as progress:
        progress.at(1)


def test_retry_after_is_honoured(server, tmp_path):
    server.busy = ("20", "Mon, 14 Dec 2026 12:00:40 GMT", "soon")
    download.fetch(toy(server), tmp_path / "toy")
    assert server.waits == pytest.approx([20, 40, 8], abs=1)
    server.busy = ("3600",)
    with pytest.raises(ConfigError, match="try again in 60 minutes"):
        download.fetch(toy(server), tmp_path / "other")


def test_a_changed_file_is_not_resumed(server, tmp_path):
    server.content, server.breaks_after = bytes(len(CONTENT)), 1000
    refused(toy(server), tmp_path / "toy")
    server.content, server.breaks_after, server.version, server.requests = CONTENT, None, '"b"', []
    download.fetch(toy(server), tmp_path / "toy")
    assert len(server.requests) == 1


def test_a_login_page_does_not_overwrite_a_partial_file(server, tmp_path):
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy" / "a.part").write_bytes(CONTENT[:1000])
    server.content, server.ranges = b"<!DOCTYPE html>Log in", False
    assert "a web page" in refused(toy(server), tmp_path / "toy")
    assert (tmp_path / "toy" / "a.part").read_bytes() == CONTENT[:1000]
