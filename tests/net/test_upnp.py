"""UPnP against conforming, quirky and hostile routers."""

import asyncio
import gzip
import re

import pytest

from p2ptrain.net.addresses import Address
from p2ptrain.net.router import upnp, upnp_transport
from p2ptrain.net.router.gateway import Gateway, MappingError, PortMapping, RouterTimeoutError
from p2ptrain.net.router.upnp import Upnp
from p2ptrain.net.router.upnp_transport import REPLY_BYTES_MAX, split_url

HERE = Gateway("127.0.0.1", "127.0.0.1")
IP = "urn:schemas-upnp-org:service:WANIPConnection:1"
PPP = "urn:schemas-upnp-org:service:WANPPPConnection:1"
GRANT = PortMapping(Address("5.5.5.5", 5001), 7200)
OURS, THEIRS = "127.0.0.1", "192.168.1.9"


def description(*services, more=""):
    listed = (
        f"<service><serviceType>{kind}</serviceType><controlURL>{url}</controlURL></service>"
        for kind, url in services or [(IP, "/up")]
    )
    return f'<?xml version="1.0"?><root>{more}<device>{"".join(listed)}</device></root>'.encode("latin-1")


def found(location, kind=upnp_transport.DEVICES[0]):
    return f"HTTP/1.1 200 OK\r\nST: {kind}\r\nLocation: {location}\r\n\r\n".encode()


def http(status, body):
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


def chunked(status, body):
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(one), one) for one in (body[:9], body[9:], b""))
    return b"HTTP/1.1 %d X\r\nTransfer-Encoding: chunked\r\n\r\n%b" % (status, chunks)


def soap(status=200, **fields):
    inside = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
    return status, f'<s:Envelope xmlns:s="x"><s:Body>{inside}</s:Body></s:Envelope>'.encode()


class Router(asyncio.DatagramProtocol):
    """A router on loopback. `table` maps ports to clients; `taken`, `leases`, `renewals` are error codes."""

    def __init__(self):
        self.table, self.asked = {}, []
        self.hears, self.host, self.roots = upnp_transport.DEVICES[0], "127.0.0.1", ["/root.xml"]
        self.description, self.frame, self.closes = description(), http, True
        self.taken, self.leases, self.renewals, self.delay_s = 718, 0, 0, 0.0
        self.lacks = ()

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, addr):
        for root in self.roots if self.hears.encode() in data else ():
            self.transport.sendto(found(f"http://{self.host}:{self.port}{root}", self.hears), addr)

    async def serve(self, reader, writer):
        try:
            text = (await reader.read(65536)).decode()  # once, as some routers do
            path, action = text.split()[1], re.search(r'#(\w+)"', text)
            self.asked.append(path)
            await asyncio.sleep(self.delay_s)
            if action:
                answer = self.command(path, action[1], dict(re.findall(r"<(New\w+)>([^<]*)</", text)))
            else:
                answer = 200, self.description if path == "/root.xml" else b"<root></root>"
            writer.write(self.frame(*answer))
            if not self.closes:
                await reader.read()
        finally:
            writer.close()

    def command(self, path, action, given):
        port = int(given.get("NewExternalPort", 0))
        if action in self.lacks:
            return soap(500, errorCode=401)
        if action == "GetExternalIPAddress":
            return soap(NewExternalIPAddress={"/up": "5.5.5.5", "/tv": "10.1.1.1"}.get(path, "0.0.0.0"))
        if action == "GetStatusInfo":
            return soap(NewConnectionStatus="Disconnected" if path == "/down" else "Connected")
        if action == "GetSpecificPortMappingEntry":
            return soap(NewInternalClient=self.table[port], NewInternalPort=4001)
        if action == "DeletePortMapping":
            del self.table[port]
            return soap()
        code = {OURS: self.renewals, THEIRS: self.taken}.get(self.table.get(port))
        if code := code or (self.leases if given["NewLeaseDuration"] != "0" else 0):
            return soap(500, errorCode=code)
        self.table[port] = given["NewInternalClient"]
        return soap()


@pytest.fixture
async def router(monkeypatch):
    endpoint, one = await asyncio.get_running_loop().create_datagram_endpoint(
        Router, local_addr=("127.0.0.1", 0)
    )
    monkeypatch.setattr(upnp_transport, "PORT", endpoint.get_extra_info("sockname")[1])
    monkeypatch.setattr(upnp_transport, "ROUND_S", 0.1)
    monkeypatch.setitem(upnp_transport.GROUPS, 4, "127.0.0.1")
    async with await asyncio.start_server(one.serve, "127.0.0.1", 0) as server:
        one.port = server.sockets[0].getsockname()[1]
        yield one
        await asyncio.sleep(0.01)
    endpoint.close()


async def probed():
    client = Upnp(HERE)
    await client.probe()
    return client


QUIRKS = {
    "none": {},
    "the first of two lines is up": {"description": description((IP, "/up"), (IP, "/down"))},
    "PPP is up": {"description": description((IP, "/down"), (IP, "/tv"), (PPP, "/up"))},
    "old service names": {"description": description(("urn:dslforum-org:service:WANPPPConnection:1", "up"))},
    "a useless root first": {"roots": ["/wps.xml", "/root.xml"]},
    "only answers ssdp:all": {"hears": "ssdp:all"},
    "only answers for the service": {"hears": PPP},
    "names itself": {"host": "router.invalid"},
    "names another address of its own": {"host": "127.0.0.2"},
    "sloppy XML": {"description": b"\r\n" + description(more="<name>AT&T Réseau</name>") + b"\0junk"},
    "no leases, 725": {"leases": 725},
    "no leases, 402": {"leases": 402},
    "no renewals": {"renewals": 718},
    "no renewals, leases or look-up": {
        "renewals": 718,
        "leases": 725,
        "lacks": ["GetSpecificPortMappingEntry"],
    },
    "faults with status 200": {"leases": 725, "frame": lambda _, body: http(200, body)},
    "chunks": {"frame": chunked, "closes": False},
    "a wrong length": {"frame": lambda status, body: http(status, body[:-2]) + body[-2:], "closes": False},
    "broken headers": {
        "frame": lambda status, body: b"HTTP/1.0 %d\nno colon\nA : \xe9\n\n%b" % (status, body)
    },
}


@pytest.mark.parametrize("quirk", QUIRKS)
async def test_a_port_is_opened_renewed_and_closed(router, quirk):
    vars(router).update(QUIRKS[quirk])
    client = await probed()
    assert [await client.open(4001, 5001), await client.open(4001, 5001)] == [GRANT, GRANT]
    assert router.table == {5001: OURS}
    await client.close(4001, 5001)
    assert router.table == {}


async def test_a_slow_router_is_waited_for(router, monkeypatch):
    client, loop = await probed(), asyncio.get_running_loop()
    clock = loop.time
    monkeypatch.setattr(loop, "time", lambda: clock() + 20 * len(router.asked))  # 20 s for each command
    router.delay_s = 0.01
    assert await client.open(4001, 5001) == GRANT


@pytest.mark.parametrize("code", [718, 729, 501, 606])
async def test_a_taken_port_is_left_to_its_owner(router, code):
    router.table, router.taken = {5001: THEIRS}, code
    client = await probed()
    grant = await client.open(4001, 5001)
    assert router.table == {5001: THEIRS, grant.address.port: OURS}
    router.table = dict.fromkeys(range(65536), THEIRS)
    with pytest.raises(MappingError, match=f"error {code}"):
        await client.open(4001, grant.address.port)
    assert len(router.table) == 65536


async def test_an_entry_from_before_a_crash_is_taken_over(router):
    router.table, router.renewals = {5001: OURS}, 718
    assert await (await probed()).open(4001, 5001) == GRANT


async def test_a_router_that_does_not_name_its_address_opens_the_port(router):
    router.lacks = ["GetExternalIPAddress"]
    assert (await (await probed()).open(4001, 5001)).address == Address("", 5001)


@pytest.mark.attack
@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"HTTP/1.1 302 X\r\nLocation: /other.xml\r\n\r\n", "status 302"),
        (http(200, b"x" * REPLY_BYTES_MAX), "too long"),
        (http(200, b"no xml"), "invalid reply"),
        (http(200, b'<!DOCTYPE a [<!ENTITY b "c">]><a>&b;</a>'), "document type"),
        (http(200, gzip.compress(description(), mtime=0)), "invalid XML"),
        (http(200, description(("urn:other", "/up"))), "no port mapping"),
        (http(200, description((IP, "file:///up"))), "plain HTTP"),
        (http(200, description((IP, "x"), more="<URLBase>javascript:</URLBase>")), "plain HTTP"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_hostile_description_is_refused(router, answer, words):
    router.frame = lambda *_: answer
    with pytest.raises(MappingError, match=words):
        await probed()
    assert router.asked == ["/root.xml"]


async def test_an_offline_router_is_reported(router):
    router.description = description((IP, "/down"))
    with pytest.raises(MappingError, match="no connection to the internet"):
        await probed()


@pytest.mark.attack
@pytest.mark.parametrize(
    ("status", "body", "words"),
    [(307, b"", "status 307"), (500, b"<a/>", "error 0"), (500, b"<errorCode>" + b"9" * 50, "error 0")],
)
def test_a_hostile_answer_to_a_command_is_refused(status, body, words):
    with pytest.raises(MappingError, match=words):
        upnp.read_reply(status, body)


@pytest.mark.attack
async def test_commands_go_to_the_gateway_whatever_host_is_named(router):
    router.description = description((IP, f"http://elsewhere.invalid:{router.port}/up"))
    await probed()
    assert router.asked == ["/root.xml", "/up"]


@pytest.mark.attack
async def test_an_endless_reply_times_out(router, monkeypatch):
    monkeypatch.setattr(upnp, "REPLY_S", 0.3)
    router.frame, router.closes = lambda *_: b"HTTP/1.1 200 OK\r\n\r\n<root>", False
    with pytest.raises(RouterTimeoutError):
        await probed()


@pytest.mark.attack
@pytest.mark.parametrize("rest", [":80@x/", "\\@x/", ":0/", ":65536/", "/ x", "/\nx", "/" + "x" * 600, "/é"])
def test_only_plain_urls_are_asked(rest):
    assert split_url(f"http://192.168.1.1{rest}") is None


@pytest.mark.attack
def test_unrelated_search_replies_are_ignored():
    url = "http://192.168.1.3:5000/root.xml"
    good = found(url)
    assert upnp_transport.read_location(good, from_gateway=False) == url
    for data in (b"", found(url, "upnp:rootdevice"), good.replace(b"200", b"404"), good + bytes(3000)):
        assert upnp_transport.read_location(data, from_gateway=False) == ""
