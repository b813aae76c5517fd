"""A local stand-in for data sets and models on, and uploads to, the Hugging Face hub.

It follows https://huggingface.co/docs/hub/api and /docs/hub/rate-limits: pages linked by `Link`, errors
named by `X-Error-Code`, large files that redirect to a CDN, ranges, and 429 with `RateLimit`.

    python -m lab.stand_in_hub ADDRESS PORT OWNER/NAME=FOLDER...
"""

import base64
import hashlib
import json
import re
import sys
from dataclasses import dataclass, field
from functools import lru_cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import parse_qs, quote, unquote, urlsplit

import certifi
import pytest

LFS_FROM_BYTES = 10_000

PLAIN_CLIENT = re.compile(r"unknown/None; hf_hub/\S+; python/\S+")
"""All that a request may say about its sender."""


@lru_cache(maxsize=4096)
def _etag(file, _changed):
    with file.open("rb") as stream:
        if file.stat().st_size >= LFS_FROM_BYTES:
            return hashlib.file_digest(stream, "sha256").hexdigest()
        return hashlib.sha1(b"blob %d\0" % file.stat().st_size + stream.read()).hexdigest()


def etag(file):
    return _etag(file.resolve(), file.stat().st_mtime_ns)


@dataclass
class Repository:
    folder: Path
    gated: bool = False
    private: bool = False
    commit: str = "c0ffee" + "0" * 34
    branch: str = "main"
    stale_etags: dict = field(default_factory=dict)
    """Hashes that the hub goes on stating for files whose bytes have changed."""

    def files(self):
        found = sorted(one for one in self.folder.rglob("*") if one.is_file())
        return {one.relative_to(self.folder).as_posix(): one for one in found}

    def etag(self, path):
        return self.stale_etags.get(path) or etag(self.folder / path)


class Hub(ThreadingHTTPServer):
    """`limited` requests get 429. `requests`, `heard` and `sent_bytes` record what clients did.

    A request that is `heard` has its method, its path and its headers.
    """

    daemon_threads = True

    def __init__(self, host="127.0.0.1", port=0):
        super().__init__((host, port), Handler)
        self.url = f"http://{host}:{self.server_address[1]}"
        self.repositories, self.requests, self.heard = {}, [], []
        self.page_size, self.limited, self.sent_bytes, self.tokens_seen = 1000, 0, 0, 0
        self.is_down, self.models, self.private, self.bases = False, {}, {}, set()

    def add(self, name, folder, **how):
        self.repositories[name] = Repository(folder, **how)
        return f"hf://datasets/{name}"

    def add_model(self, name, folder, **how):
        """Only the owner of the token `hf_secret` has access to one that is gated or private."""
        self.add(name, folder, **how)
        self.bases.add(name)
        return name

    def handle_error(self, *_):
        if not isinstance(sys.exception(), ConnectionError):
            raise


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub, url = self.server, urlsplit(self.path)
        hub.requests.append(self.path)
        hub.heard.append((self.command, self.path, self.headers))
        if (listed := re.fullmatch("/api/models/(.+)/tree/main", url.path)) and listed[1] in hub.models:
            entries = [
                {"type": "file", "path": one, "oid": "a" * 40, "size": 1} for one in hub.models[listed[1]]
            ]
            return self.reply(200, body=json.dumps(entries))
        if (name := url.path.removeprefix("/api/models/")) in hub.private:
            return self.reply(200, body=json.dumps({"id": name, "private": hub.private[name]}))
        found = re.fullmatch(
            r"/(api/\w+/|datasets/|cdn/|)([^/]+/[^/]+)(?:/(revision|tree|resolve)/([^/]+)/?(.*))?", url.path
        )
        is_for_a_model = found and (found[1] == "api/models/" or found[2] in hub.bases)
        hub.tokens_seen += "Authorization" in self.headers and not is_for_a_model
        if hub.is_down or found is None:
            return self.reply(503 if hub.is_down else 404)
        area, name, verb, revision, path = (unquote(one or "") for one in found.groups())
        area = area.rstrip("/")
        has_access = area == "cdn" or self.headers["Authorization"] == "Bearer hf_secret"
        if hub.limited and area != "cdn":
            hub.limited -= 1
            return self.reply(429, {"RateLimit": '"resolvers";r=0;t=0'})
        if (repository := hub.repositories.get(name)) is None or (repository.private and not has_access):
            return self.reply(401, {"X-Error-Code": "RepoNotFound"})
        if revision not in ("", repository.branch, repository.commit):
            return self.reply(404, {"X-Error-Code": "RevisionNotFound"})
        if verb == "tree":
            return self.tree(repository, path, url)
        if area.startswith("api/"):
            siblings = [{"rfilename": one} for one in repository.files()]
            facts = {"id": name, "sha": repository.commit, "gated": repository.gated and "auto"}
            return self.reply(200, body=json.dumps(facts | {"siblings": siblings, "tags": ["license:mit"]}))
        if repository.gated and not has_access:
            return self.reply(401, {"X-Error-Code": "GatedRepo"})
        self.file(repository, path, is_cdn=area == "cdn")

    do_HEAD = do_GET  # noqa: N815

    def do_POST(self):
        """Only the owner `us` may write. All files travel in the commit, and none through LFS or Xet."""
        hub, body = self.server, self.rfile.read(int(self.headers["Content-Length"]))
        first, *rest = map(json.loads, body.splitlines())
        hub.requests.append(self.path)
        hub.heard.append((self.command, self.path, self.headers))
        answer = {}
        if self.headers.get("Authorization") != "Bearer hf_secret" or first.get("organization", "us") != "us":
            return self.reply(401, {"X-Error-Message": "You may not write there"})
        if self.path == "/api/repos/create":
            hub.models.setdefault(name := f"us/{first['name']}", {})
            hub.private.setdefault(name, first.get("private") or first.get("visibility") == "private")
            answer = {"url": f"{hub.url}/{name}"}
        elif "/preupload/" in self.path:
            answer = {
                "files": [one | {"uploadMode": "regular", "shouldIgnore": False} for one in first["files"]]
            }
        elif commit := re.fullmatch("/api/models/(.+)/commit/main", self.path):
            for change in (one["value"] for one in rest):
                hub.models[commit[1]].pop(change["path"], None)
                if "content" in change:
                    hub.models[commit[1]][change["path"]] = base64.b64decode(change["content"])
            answer = {"commitUrl": f"{hub.url}/{commit[1]}/commit/{'a' * 40}", "commitOid": "a" * 40}
        self.reply(200, body=json.dumps(answer))

    def tree(self, repository, folder, url):
        query, prefix = parse_qs(url.query), folder and f"{folder}/"
        entries = {}
        for path, file in repository.files().items():
            if not path.startswith(prefix):
                continue
            top, is_deeper, _ = path.removeprefix(prefix).partition("/")
            if is_deeper:
                entries[prefix + top] = {
                    "type": "directory",
                    "path": prefix + top,
                    "oid": "d" * 40,
                    "size": 0,
                }
            if not is_deeper or query["recursive"][0].lower() == "true":
                tag, size = repository.etag(path), file.stat().st_size
                lfs = {"lfs": {"oid": tag, "size": size, "pointerSize": 134}} if len(tag) == 64 else {}
                entries[path] = {"type": "file", "path": path, "oid": tag[:40], "size": size, **lfs}
        if not entries:
            return self.reply(404, {"X-Error-Code": "EntryNotFound"})
        stop = (start := int(query.get("cursor", [0])[0])) + self.server.page_size
        following = f"{self.server.url}{url.path}?recursive={query['recursive'][0]}&cursor={stop}"
        link = {"Link": f'<{following}>; rel="next"'} if stop < len(entries) else {}
        self.reply(200, link, json.dumps(list(entries.values())[start:stop]))

    def file(self, repository, path, *, is_cdn):
        if not (file := repository.folder / path).is_file():
            return self.reply(404, {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": repository.commit})
        tag, size = repository.etag(path), file.stat().st_size
        headers = {"X-Repo-Commit": repository.commit, "ETag": f'"{"cdn" if is_cdn else tag}"'}
        if len(tag) == 64 and not is_cdn:
            location = f"{self.server.url}/cdn{self.path.removeprefix('/datasets')}"
            linked = {"X-Linked-ETag": f'"{tag}"', "X-Linked-Size": size, "Location": quote(location, "/:%")}
            return self.reply(302, {"X-Repo-Commit": repository.commit, **linked})
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        start, stop = (int(asked[1]), min(size, int(asked[2]) + 1)) if asked else (0, size)
        with file.open("rb") as stream:
            stream.seek(start)
            body = stream.read(stop - start) if self.command == "GET" else b""
        headers |= {"Content-Range": f"bytes {start}-{stop - 1}/{size}"} if asked else {}
        self.server.sent_bytes += len(body)
        self.reply(206 if asked else 200, headers | {"Content-Length": stop - start}, body)

    def reply(self, status, headers=None, body=b""):
        body = body.encode() if isinstance(body, str) else body
        self.send_response(status)
        for name, value in ({"Content-Length": len(body)} | (headers or {})).items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(name="hub")
def running_hub(monkeypatch, tmp_path_factory):
    """A running hub that this process and its children use.

    A test fails if it never reaches the hub, sends telemetry, or sends the token for a data set.
    """
    from huggingface_hub import constants

    from p2ptrain.data.sources import hub_files

    with Hub() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setenv("HF_TOKEN", "hf_secret")
        monkeypatch.setenv("SSL_CERT_FILE", certifi.where())  # the HTTP client refuses the tests' empty one
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        for name in ("P2PTRAIN_OFFLINE", "HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "DO_NOT_TRACK"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", False)
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setenv("HF_HUB_CACHE", cache := str(tmp_path_factory.mktemp("hub-cache")))
        monkeypatch.setattr(constants, "HF_HUB_CACHE", cache)
        template = server.url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(hub_files, "_RETRY_FIRST_S", 0.001)
        hub_files.listing.cache_clear()
        yield server
        server.shutdown()
    assert server.requests, "the stand-in hub was never asked"
    assert not server.tokens_seen, "the user's token was sent"
    clients = {headers["User-Agent"]: path for _, path, headers in server.heard}
    assert all(map(PLAIN_CLIENT.fullmatch, clients)), f"telemetry was sent: {clients}"


if __name__ == "__main__":
    serving = Hub(sys.argv[1], int(sys.argv[2]))
    for pair in sys.argv[3:]:
        serving.add(pair.partition("=")[0], Path(pair.partition("=")[2]))
    serving.serve_forever()
