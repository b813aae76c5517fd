"""An organiser's commands on real daemons, and what a browser then shows."""

import html
import json
import re
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from lab.daemon.helpers import until
from p2ptrain.cli.commands import update
from p2ptrain.daemon.peers.membership import WAS_REVOKED
from p2ptrain.display.formatting import human_bytes, in_model, percent
from p2ptrain.operations.updating import Installation
from p2ptrain.planning import overview
from p2ptrain.planning.group import GroupCosts
from tests.daemon.server import Server
from tests.page import swarms
from tests.page.helpers import needs_browser
from tests.page.swarms import run

pytestmark = [needs_browser, pytest.mark.usefixtures("own_cache", "forked_trainers", "short_timers")]

PATIENCE_S = 240


@pytest.fixture
def new_server(tmp_path):
    made = Server(tmp_path / "new-server").prepare()
    yield made
    made.end()


def pair(founder, server, host):
    code = server.command("bootstrap", "--pair", "-d", *server.ports).split()[-1].partition("@")[0]
    return run(founder, "publish", "--server", f"{code}@{host}:{server.port}", "--yes")


def enter(home, invite):
    run(home, "join", invite, "--yes", "--no-start")
    home.start_paused()
    home.until(lambda status: any(one.connected for one in status.node.peers), "it does not connect")


def meets(home, other):
    return any(one.connected and one.peer == other.now().peer for one in home.now().node.peers)


def test_invites_removal_a_move_and_an_update(homes, server, new_server, monkeypatch):
    founder, guest, rude = homes("founder"), homes("guest"), homes("rude")
    founder.found(task="digits")
    founder.start_paused()
    pair(founder, server, "localhost")

    # the founder's invite is the public one
    posted = founder.call("invite", "--json").json
    assert (posted["uses"], posted["expires"]) == (None, None)
    assert posted["invite"] == founder.folder.swarm_state().profile.invite
    assert founder.call("invite", "--expires=2d").code == 2

    # one use is one computer, although two issuers are asked
    single = founder.call("invite", "--uses=1", "--json")
    assert "skip the checks" in single.err
    enter(rude, single.json["invite"])
    second = homes("second").call("join", single.json["invite"], "--yes", "--no-start")
    assert (second.code, "no uses left" in second.err) == (4, True)

    # the server admits a stranger, and the founder learns of that
    assert founder.terminate() == 0
    enter(guest, posted["invite"])
    founder.start_paused()
    until(lambda: meets(founder, guest) and meets(founder, rude), "they do not meet the founder")
    used = {posted["id"]: 1, single.json["id"]: 1}
    until(
        lambda: (
            {one["id"]: one["used"] for one in founder.call("invite", "list", "--json").json["invites"]}
            == used
        ),
        "the founder does not count the server's admissions",
    )

    # a member is removed by its name, and only it is told
    label = f"{rude.name} ({rude.now().peer[:8]})"
    assert label in run(founder, "peers")
    assert f"{label} was revoked" in run(founder, "swarm", "revoke", rude.name, "--yes")
    rude.until(lambda status: WAS_REVOKED in status.node.reason, "it is not told")
    assert "was revoked" in rude.call("doctor").out
    assert [one.name for one in (founder, guest, server) if "revoked" in run(one, "status")] == []

    # the server moves, under its name
    old = server.now().peer
    run(server, "stop")
    new_server.port, new_server.page_port, new_server.ports = server.port, server.page_port, server.ports
    pair(founder, new_server, "localhost")
    assert "has admitted stay" in run(founder, "swarm", "revoke", old[:8], "--yes")
    until(lambda: old in guest.call("swarm", "show", "--json").json["revoked"], "the guest has not heard")
    for home in (founder, guest):
        assert home.terminate() == 0
    run(homes("late"), "join", posted["invite"], "--yes", "--no-start")
    guest.start_paused()
    until(lambda: meets(guest, new_server), "the old server's guest is locked out")

    # an update starts again what ran
    nothing = sys.executable, "-c", ""
    monkeypatch.setattr(update, "installation", lambda: Installation("hand", nothing, nothing))
    before = new_server.now().pid
    with new_server._marked():
        run(new_server, "update", "--yes")
    assert new_server.now().pid != before
    assert new_server.now().node.state == "serving"
    until(lambda: meets(guest, new_server), "the guest does not find the server again")


def test_the_screens_of_a_slow_run_that_a_stranger_carries(homes, server, browser, tmp_path, shorten):
    shorten("daemon.page.server.REFRESH_S", 0.3)
    shorten("daemon.reporting.progress.SPAN_MIN_S", 3)
    founder, stranger = homes("founder"), homes("stranger")
    code = server.command("bootstrap", "--pair", "-d", *server.ports).split()[-1]
    words = "start", "-d", "--paused", *swarms.text(tmp_path), "--people=3", "--tokens=50M", "--server", code
    with founder._marked():
        command = [sys.executable, "-m", "p2ptrain", "--home", founder.home, *words]
        started = subprocess.run(command, capture_output=True, text=True, check=False)
    assert started.returncode == 0, started.stderr
    lasting = [line for line in started.stderr.splitlines() if " … " not in line]  # a terminal wipes the rest
    assert len(lasting) <= 20, started.stderr
    assert "on RTX 4060" in started.stdout
    page = re.search(r"http://\S+", started.stdout.rpartition("To watch")[2])[0]

    run(stranger, "join", started.stdout, "--yes", "--no-start")
    stranger.start()
    measured = server.until(lambda it: it.overview.pace and it.overview.pace.ends, "no pace", PATIENCE_S)
    browser.call("/url", url=page)
    until(lambda: "at this pace" in browser.text("#terms"), "the page keeps the plan's time")
    founder.until(lambda it: it.overview.pace and it.overview.pace.ends, "the founder has no pace")
    assert re.search("Time: ends .* at this pace", run(founder, "invite", "--message"))
    assert "at this pace" in run(homes("curious"), "join", started.stdout, "--yes", "--no-start")
    manifest = founder.folder.manifest()
    planned, real = (GroupCosts(overview.at_pace(manifest, one)) for one in (None, measured.overview.pace))
    assert real.sent > planned.sent
    assert f"{human_bytes(planned.sent)} up" not in browser.text("#terms")

    def leader():
        first = founder.call("credit", "--json").json["rows"][0]
        return first["name"] == stranger.name and first["total"]["in_model"] and first["total"]["training_s"]

    until(leader, "the stranger's work is not in the ranking", PATIENCE_S)
    run(stranger, "pause")
    top = "#members tbody tr"
    until(lambda: in_model(founder.client.credit().table.rows[0].total) in browser.text(top), "they differ")
    assert stranger.name in browser.text(top)
    greedy = [run(stranger, "try", "--temperature=0", "Once") for _ in range(2)]
    assert greedy[0] == greedy[1]

    assert "it will end at" in run(founder, "swarm", "set", "days=21")
    until(lambda: server.folder.manifest().ends_at, "the server has not heard of the date")
    assert server.folder.manifest().tokens > manifest.tokens
    days = (server.folder.manifest().ends_at - datetime.now(UTC).timestamp()) / 86_400
    assert days == pytest.approx(21, abs=0.1)


def test_a_first_swarm_is_finished_and_others_come_late(homes, server, browser, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    founder, friend, late = homes("founder"), homes("friend"), homes("late")
    run(founder, "swarm", "create", "--name=first", *swarms.table(tmp_path), "--steps=9000000")
    link = swarms.published(founder, server)
    run(founder, "resume")
    founder.until(lambda status: status.node.step > 20, "it does not train", PATIENCE_S)
    run(friend, "join", link, "--yes", "--no-start", "--data", swarms.table(tmp_path, 2)[2])
    friend.start()
    friend.until(lambda status: status.account and status.account.average, "they never average", PATIENCE_S)
    assert re.search(
        rf"You averaged with {founder.name} \(\w{{8}}\) .* before, .* after", run(friend, "status")
    )

    run(founder, "swarm", "finish", "--yes")
    ended = server.until(lambda it: it.overview.model == "server", "the server has no result", PATIENCE_S)
    friend.until(lambda status: status.overview.ended, "the friend has not heard of the end")
    run(friend, "report", "-o", "report.html")
    began = datetime.fromtimestamp(friend.now().overview.began, UTC)
    assert f"started {began:%Y-%m-%d %H:%M} UTC" in html.unescape(
        (tmp_path / "report.html").read_text("utf-8")
    )
    for home in (founder, friend):
        run(home, "stop")

    browser.call("/url", url=link)
    assert re.findall(r"\d+\.\d\d %", browser.shown()) == [percent(ended.overview.score.accuracy)]
    run(late, "join", link, "--yes", "--no-start", "--data", swarms.table(tmp_path, 3)[2])
    late.start_paused()
    run(late, "try", swarms.table(tmp_path, 3)[2], "-o", "predicted.csv")
    assert len((tmp_path / "predicted.csv").read_text().splitlines()) == 601
    exported = run(late, "export")
    card = json.loads((tmp_path / "model.json").read_bytes())
    assert (card["members"], card["measured_on"]) == (2, "2 members' held-out data")
    assert "test accuracy" not in exported


def test_start_with_another_strategy_begins_a_swarm_beside_the_first(homes):
    owner = homes("owner")
    owner.found(task="digits")
    first = owner.folder
    owner.start("start", "--strategy=restart", "--paused")
    assert (owner.now().swarm.strategy, owner.now().swarm.task) == ("restart", "digits")
    assert first.manifest().strategy == "gossip"


def test_start_on_a_server_runs_the_server_again(homes, server):
    founder = homes("founder")
    founder.found(task="digits")
    founder.start_paused()
    pair(founder, server, "localhost")
    run(server, "stop")
    server.command("start", "-d")
    assert server.now().node.state == "serving"
    until(lambda: meets(founder, server), "it does not listen where it did")
