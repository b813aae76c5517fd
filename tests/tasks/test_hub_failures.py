"""The hub fails, or lies behind a proxy."""

import math
import os
import select
import socket
from collections import Counter
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import huggingface_hub
import pytest

from lab.own_files import own_cache, records, write_parquet  # noqa: F401
from lab.stand_in_hub import Handler, running_hub  # noqa: F401
from p2ptrain.data.batches.ahead import ReadAhead
from p2ptrain.data.batches.order import ShardOrder
from p2ptrain.data.batches.repeats import Repeats
from p2ptrain.data.batches.stream import ShardStream
from p2ptrain.data.sources import hub_files
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text
from p2ptrain.trainer import activity
from tests.tasks.hub_swarms import (
    found,
    small_shards,  # noqa: F401
)


@pytest.fixture
def address(hub, tmp_path):
    write_parquet(tmp_path / "set" / "train.parquet", records(2000), 20)
    return hub.add("us/stories", tmp_path / "set")


@pytest.mark.parametrize("area", ["/api/", "/cdn/"])
def test_a_founder_tries_again_with_growing_waits(hub, address, monkeypatch, area):
    faults, waits = [503, None, 500], []

    class Failing(Handler):
        def do_GET(self):  # noqa: N802
            if not (faults and self.path.startswith(area) and "us/stories" in self.path):
                super().do_GET()
            elif status := faults.pop():
                self.reply(status)

    hub.RequestHandlerClass = Failing
    monkeypatch.setattr(hub_files, "_RETRY_FIRST_S", 1)
    monkeypatch.setattr(hub_files.time, "sleep", waits.append)
    assert found(address).shards
    assert waits == [1, 2, 4]


class Proxy(BaseRequestHandler):
    """Speaks SOCKS 5 (RFC 1928) or HTTP, and passes everything to the stand-in hub."""

    def handle(self):
        client = self.request
        is_socks = client.recv(1, socket.MSG_PEEK) == b"\5"
        self.server.kinds.add("socks" if is_socks else "http")
        for reply in (b"\5\0", b"\5\0\0\1" + bytes(6)) if is_socks else ():
            client.recv(300)
            client.sendall(reply)
        with socket.create_connection(self.server.hub.server_address) as hub:
            while data := (ready := select.select([client, hub], [], [])[0][0]).recv(1 << 16):
                if ready is client:
                    hub.sendall(data.replace(self.server.hub.url.encode(), b"", 1))
                else:
                    client.sendall(data)


@pytest.fixture
def use_proxy(hub, monkeypatch):
    def use(name, url):
        monkeypatch.setattr(os, "environ", {k: v for k, v in os.environ.items() if "proxy" not in k.lower()})
        os.environ[name] = url
        huggingface_hub.close_session()

    yield use
    huggingface_hub.close_session()


@pytest.mark.parametrize(
    ("name", "scheme"), [("HTTP_PROXY", "http"), ("ALL_PROXY", "socks5"), ("all_proxy", "socks")]
)
def test_the_hub_is_read_through_a_proxy(hub, address, use_proxy, name, scheme):
    with ThreadingTCPServer(("127.0.0.1", 0), Proxy) as proxy:
        proxy.hub, proxy.kinds, proxy.daemon_threads = hub, set(), True
        Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        use_proxy(name, f"{scheme}://127.0.0.1:{proxy.server_address[1]}/")
        assert found(address).shards
        proxy.shutdown()
    assert proxy.kinds == {scheme.rstrip("5")}


def test_a_proxy_that_cannot_be_used_is_named_without_its_password(hub, address, use_proxy):
    hub_files.listing(address)
    use_proxy("ALL_PROXY", hub.url.replace("http://", "socks4://me:secret@"))
    with pytest.raises(ConfigError) as raised:
        found(address)
    assert "ALL_PROXY" in raised.value.hint
    assert "secret" not in raised.value.message + raised.value.hint


def test_without_the_hub_all_the_cache_is_repeated_three_times(hub, address, monkeypatch):
    monkeypatch.setattr(activity, "warnings", {})
    notices = []
    stream = ShardStream(text.data(found(address), "train"), 1, 0, notices.append)
    stream._cached_max = 10
    *seen, missing = [
        one for one in stream._order.shards(0, len(stream), 0) if one not in stream.data.hubs[0].opening
    ][:7]
    for shard in seen:
        stream._load(shard)
    hub.is_down = True
    with pytest.raises(ConfigError, match="503"):
        list(map(stream._load, [missing] * 100))
    repeats = Counter(int(one.split()[3]) for one in notices)
    assert repeats.keys() >= set(seen)
    assert set(repeats.values()) == {3}
    assert "wait" in activity.warnings[ShardStream]


def test_repeats_are_remembered_after_a_restart(tmp_path):
    for shard in (1, 1, 1, 2):
        Repeats(tmp_path / "repeats").add(shard)
    assert Repeats(tmp_path / "repeats").allowed([1, 2, 3]) == [3, 2]


@pytest.mark.parametrize(
    ("room", "end", "count"), [(500, math.inf, 73), (20, math.inf, 20), (500, 50_700, 6)]
)
def test_an_hour_is_fetched_ahead_within_the_cache_and_the_run(room, end, count):
    order, fetched = ShardOrder([100] * 1000, 1, 0), []
    ahead = ReadAhead(order, fetched.append, room, end)
    for position, now in ((0, 0.0), (50_000, 10.0), (50_200, 110.0)):
        ahead.move_to(position, now)
    for shard in ahead.missing(110.0):
        ahead.fetch(shard)
    assert fetched == [order.place(50_200 + 100 * at).shard for at in range(count)]
    assert not ahead.missing(110.0)
