"""What a stranger sees who opens a link: in a real browser, on a real server behind nginx, and without it."""

import os
import shutil
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import certifi
import pytest

from lab.daemon.helpers import MARK, ROOT, until
from p2ptrain.daemon.peers.invites import Invites
from p2ptrain.net.admission.invite import decode_invite
from p2ptrain.net.admission.invite_link import make_link
from tests.daemon.conftest import homes_in
from tests.page import swarms
from tests.page.helpers import fetch, needs_browser
from tests.page.swarms import run
from tests.terminal import Terminal

pytestmark = [needs_browser, pytest.mark.usefixtures("own_cache")]

COMMANDS = "p2ptrain join", "p2ptrain export", "tool install", "pip install"


@pytest.fixture(scope="module")
def planned(tmp_path_factory):
    """Planning takes a while, so the tests copy one founder's home."""
    folder = tmp_path_factory.mktemp("planned")
    with homes_in(folder) as make:
        (home := make()).command(
            "swarm", "create", "--name=plays", *map(str, swarms.text(folder)), "--tokens=1M"
        )
    return home.home


@pytest.fixture
def founder(planned, homes, shorten):
    shorten("daemon.page.server.REFRESH_S", 0.3)
    home = homes("founder")
    shutil.copytree(planned, home.home, dirs_exist_ok=True)
    return home


def expect(browser, text):
    until(lambda: text in browser.shown(), f"the page does not say: {text}")


def commands_in(browser):
    return [one for one in COMMANDS if one in browser.shown()]


def test_the_first_screen_of_a_phone_has_the_terms_that_join_has(founder, homes, server, proxy, browser):
    link = swarms.published(founder, server, "--page", proxy.url, "--about", "To write plays. " * 37)
    assert link.startswith(f"{proxy.url}/j/")
    for page in (link, link.replace("#", "/#")):
        browser.call("/url", url=page)
        expect(browser, f'p2ptrain join "{link}"')
    assert browser.value("document.documentElement.scrollWidth") <= 360
    for part in ("#subject", ".about", "#state", "#terms dl", "#to-join"):
        assert browser.is_on_first_screen(part), part
    assert "language model with" in browser.text("#subject")
    terms = browser.value("[...document.querySelectorAll('#terms dd')].map(one => one.textContent)")
    for word in ("of RAM", "of disk", "50", "relays", "IP address"):
        assert word in " ".join(terms)

    friend = homes("friend")
    (friend.home / "config.toml").write_text('[training]\ndevice = "cpu"\n')
    command = sys.executable, "-m", "p2ptrain", "--home", friend.home, "join", link
    with closing(Terminal(command, 200, env=os.environ | {MARK: str(friend.home)})) as terminal:
        joined = " ".join(terminal.expect("Join?").string.split())
    assert [one for one in terms if one.replace("a nickname", "the name") not in joined] == []
    assert "p2pt1" not in (proxy.folder / "access.log").read_text()
    assert "/entry-points" in (proxy.folder / "access.log").read_text()
    assert browser.call("/se/log", type="browser") == []


def test_the_page_knows_the_state_of_its_link(founder, homes, server, proxy, browser):
    public = swarms.published(founder, server, "--page", proxy.url)
    assert founder.call("invite", "--public").out.startswith(f"{proxy.url}/j/")
    single, other = (founder.call("invite", "--uses=1", "--json").json["link"] for _ in range(2))
    here = founder.folder.membership().member.peer
    expired = make_link(proxy.url, Invites(founder.folder).make(here, (), (), timedelta(seconds=-1), 1))

    browser.call("/url", url=public)
    expect(browser, f'p2ptrain join "{public}"')
    browser.act("#copy-join-command", "click")
    run(founder, "invite", "revoke", public)
    expect(browser, "This link has been withdrawn. Ask whoever sent it, or the swarm's founder")
    assert commands_in(browser) == []
    assert browser.is_on_first_screen("[data-when=withdrawn]")

    assert founder.terminate() == 0  # so that the server admits
    run(homes("friend"), "join", single, "--yes", "--no-start")
    plain = public.replace(proxy.url, f"http://page.test:{server.page_port}")
    for link, words in ((expired, "has expired"), (single, "is full"), (plain, "has been withdrawn")):
        browser.call("/url", url=link)
        expect(browser, f"This link {words}")
        assert commands_in(browser) == []
    browser.call("/url", url=other)
    expect(browser, f'p2ptrain join "{other}"')
    assert "This link" not in browser.shown()
    browser.call("/url", url=other[:-3])
    expect(browser, "is damaged")


def test_without_https_the_founder_passes_on_a_message_and_the_page_has_no_command(
    founder, homes, server, browser
):
    link = swarms.published(founder, server, "--licence=MIT", "--source=https://example.org/p2ptrain")
    page, invite = link.split("#")
    assert founder.call("invite", "--public").out.startswith("p2pt1")
    for message in (founder.call("publish", "--yes").out, founder.call("invite", "--message").out):
        assert "#p2pt1" not in message
        for words in (
            "uv tool install",
            "p2ptrain join p2pt1",
            "of RAM",
            "relays",
            f"To watch the run: {page}",
        ):
            assert words in " ".join(message.split())
    run(homes("friend"), "join", message, "--yes", "--no-start")
    run(homes("earlier"), "join", link, "--yes", "--no-start")

    browser.call("/url", url=link.replace("127.0.0.1", "page.test"))
    expect(browser, "Follow the steps in the message")
    assert [one for one in COMMANDS if one.encode() in fetch(server.page_port, "/")[1]] == []

    run(founder, "unpublish", "--yes")
    expect(browser, "The swarm is no longer public")
    assert browser.value("[innerWidth, document.documentElement.scrollWidth]") == [360, 360]
    again = founder.call("publish", "--yes", "--json").json
    assert (again["licence"], again["source"]) == ("MIT", "https://example.org/p2ptrain")
    assert decode_invite(again["invite"]).key != decode_invite(invite).key
    expect(browser, "ask whoever sent the link for the current invite")
    assert "may still join through this page" not in browser.shown()


def test_a_page_with_https_shows_no_command_to_whoever_comes_without(founder, server, proxy, browser):
    link = swarms.published(founder, server, "--page", proxy.url)
    browser.call("/url", url=link.replace(proxy.url, f"http://page.test:{server.page_port}"))
    expect(browser, "It is only a place to watch")
    assert commands_in(browser) == []

    browser.allow_scripts(False)
    browser.call("/refresh")
    assert "It is only a place to watch" in browser.shown()
    assert commands_in(browser) == []
    browser.call("/url", url=link)
    assert "p2ptrain join" in commands_in(browser)


def test_updates_reach_the_title_and_a_section_with_the_focus(founder, server, proxy, browser):
    browser.call("/url", url=swarms.published(founder, server, "--page", proxy.url))
    browser.act("#system-macos", "click")
    run(founder, "publish", "--source=https://example.org/moved", "--yes")
    run(founder, "swarm", "set", "name=sonnets")
    expect(browser, 'uv tool install --python 3.14 "p2ptrain @ git+https://example.org/moved"')
    assert browser.value("document.activeElement.id") == "system-macos"
    until(lambda: browser.value("document.title").startswith("sonnets"), "the title is stale")


def test_a_new_stream_leaves_the_sections_alone_that_are_the_same(founder, server, proxy, browser):
    browser.call("/url", url=swarms.published(founder, server, "--page", proxy.url))
    browser.value("void (window.command = document.querySelector('#join [data-form]'))")
    browser.act("#live", "click")
    browser.value("void (document.title = 'waiting')")
    browser.act("#live", "click")
    until(lambda: browser.value("document.title") != "waiting", "no update comes")  # it follows the sections
    assert browser.value("window.command.isConnected")


@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_the_install_line_for_linux_installs_from_its_repository(founder, server, proxy, browser, tmp_path):
    """It asks PyPI. torch is left out, since `--torch-backend` would ask PyTorch's own index."""
    repository, work = proxy.folder / "files" / "p2ptrain.git", tmp_path / "work"
    shutil.copytree(ROOT / "p2ptrain", work / "p2ptrain", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", "NOTICE"):
        shutil.copy(ROOT / name, work)
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    for words in (
        ["init", "-q"],
        ["add", "."],
        ["commit", "-qm", "all"],
        ["clone", "--bare", ".", repository],
    ):
        subprocess.run([*git, *words], cwd=work, check=True)
    subprocess.run([*git, "update-server-info"], cwd=repository, check=True)
    source = f"{proxy.origin}/p2ptrain.git"
    browser.call("/url", url=swarms.published(founder, server, "--page", proxy.url, "--source", source))
    browser.act("#system-linux", "click")
    line = browser.shown(".command.linux code")
    assert source in line

    (tmp_path / "without.txt").write_text("torch\n")
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "UV_TOOL_DIR": str(tmp_path / "tools"),
        "UV_TOOL_BIN_DIR": str(tmp_path / "bin"),
        "UV_EXCLUDE": str(tmp_path / "without.txt"),
        "UV_SYSTEM_CERTS": "1",
        "GIT_SSL_CAINFO": str(proxy.certificate),
        "SSL_CERT_FILE": os.environ["REAL_SSL_CERT_FILE"] or certifi.where(),
        "NO_PROXY": "127.0.0.1",
        "PYTHONPATH": "",
    }
    # A visitor pastes it into a shell, so its quoting is part of the test.
    done = subprocess.run(line, shell=True, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    status = [tmp_path / "bin" / "p2ptrain", "--home", founder.home, "status"]
    assert "plays" in subprocess.check_output(status, cwd=tmp_path, env=environment, text=True)
