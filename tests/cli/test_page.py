"""`bootstrap --page` and `page`, with real daemons."""

import json
import socket
from urllib.parse import urlsplit

from lab.daemon.helpers import Home
from p2ptrain.home.swarms import free_port
from tests.page.helpers import fetch


def test_the_page_survives_detaching_and_the_service(home: Home) -> None:
    port = free_port()
    home.found()
    published = home.call(
        "publish",
        "--about",
        "For fun",
        "--licence",
        "MIT",
        "--page",
        f"http://127.0.0.1:{port}",
        "--list",
        "--yes",
    )
    assert published.code == 0, published.err
    home.command("bootstrap", "--page", "--page-port", str(port), "-d")
    facts = json.loads(fetch(port, "/page.json")[1])
    assert facts["about"] == "For fun"
    assert facts["invite"].startswith("p2pt1")
    assert json.loads(fetch(port, f"/j/{facts['id']}/entry-points")[1])["entry_points"]
    assert [fetch(port, path)[0] for path in ("/swarms.json", "/badge/x.svg", "/v1/status")] == [
        200,
        404,
        404,
    ]
    assert home.folder.swarm.hex().encode() not in fetch(port, "/")[1]

    assert home.call("stop").code == 0
    assert home.call("unpublish", "--yes").code == 0
    home.start("start", "--started-by", "systemd")
    assert home.now().node.state == "serving"
    assert {fetch(port, path)[0] for path in ("/", "/page.json", f"/j/{facts['id']}")} == {410}
    assert {fetch(port, path)[0] for path in ("/swarms.json", f"/j/{facts['id']}/entry-points")} == {200}
    local = urlsplit(home.call("page").out.splitlines()[0])
    assert [fetch(local.port, path)[0] for path in (local.path, "/")] == [200, 404]
    assert json.loads(fetch(local.port, f"{local.path}page.json")[1])["invite"] == ""


def test_errors_say_what_to_change(home: Home) -> None:
    home.found()
    assert "need --page" in home.call("bootstrap", "--page-port", "8000").err
    assert "page.listen" in home.call("bootstrap", "--page", "--page-listen", "here").err
    assert "p2ptrain start" in home.call("page").err
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "--page-port" in home.call("bootstrap", "--page", "--page-port", taken.getsockname()[1]).err
    (home.home / "bootstrap.json").write_text("{")
    assert "bootstrap.json" in home.call("start", "--started-by", "systemd").err
