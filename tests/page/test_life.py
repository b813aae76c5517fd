"""A swarm's life on real daemons. At each point, a browser and the commands have the same figures."""

import html
import json
import re
import shlex

import pytest
from safetensors.numpy import load_file

from lab.daemon.helpers import until
from p2ptrain.control.api import Frame
from p2ptrain.control.client import Client
from p2ptrain.display.formatting import human_seconds, number
from p2ptrain.tui.connection import ViewModel
from p2ptrain.tui.views import computer
from tests.page import swarms
from tests.page.helpers import fetch, needs_browser
from tests.page.swarms import run

pytestmark = [needs_browser, pytest.mark.usefixtures("own_cache", "forked_trainers")]

GIVEN_AWAY = "the target is nearly given away by"
PATIENCE_S = 240

WATCH = """new MutationObserver(() => (window.states ??= new Set()).add(goal.textContent + score.textContent))
    .observe(document.body, {childList: true, subtree: true})"""
"""Collects all that the page ever says of the run's state and score."""


class Screens:
    """What the page, and the founder's and the server's commands show."""

    def __init__(self, browser, founder, server, folder):
        self.browser, self.founder, self.server, self.folder = browser, founder, server, folder

    def on_page(self, state):
        until(lambda: state in self.browser.text("#state").lower(), f"the page does not say: {state}")
        return self.browser.value("document.querySelector('#figures dd')?.textContent ?? ''")

    def report(self, home):
        run(home, "report", "-o", self.folder / "report.html")
        return html.unescape((self.folder / "report.html").read_text("utf-8"))

    def top(self, home):
        status = Client(home.control).status()
        model = ViewModel(Frame(0.0, status))
        return f"{computer.headline(model, 200).plain} {computer.notice(model, 200).plain}"

    def has_the_same_credit(self):
        rows = [one for one in self.founder.call("credit", "--json").json["rows"] if one["card"] != "none"]
        cells = self.browser.value(
            "[...document.querySelectorAll('#members td')].map(one => one.textContent)"
        )
        times = [human_seconds(one["total"][name]) for one in rows for name in ("training_s", "online_s")]
        return rows and set(times) <= set(cells)

    def agree(self, state, *, homes=None):
        """Wait until every screen has the page's loss, and return that."""
        homes = homes or (self.founder, self.server)

        def is_the_same():
            loss = self.on_page(state)
            views = [home.call("status", "--json").json["overview"] for home in homes]
            return (
                loss and all(one["score"] and number(one["score"]["loss"]) == loss for one in views) and loss
            )

        loss = until(is_the_same, "the daemons and the page have different scores")
        for home in homes:
            shown = {
                "status": run(home, "status"),
                "credit": run(home, "credit"),
                "report": self.report(home),
            }
            if home is self.founder or "ended" in state:  # a server's `top` has the loss in its chart
                shown["top"] = self.top(home)
            assert {name: text for name, text in shown.items() if f"loss {loss}" not in text} == {}
            subject = self.browser.text("#subject").lower().rstrip(".")
            assert [name for name in ("credit", "report") if subject not in shown[name].lower()] == []
            assert [name for name in ("credit", "report") if state not in shown[name].lower()] == []
        return loss


def same_weights(first, second):
    ours, theirs = load_file(first), load_file(second)
    return ours.keys() == theirs.keys() and all((ours[name] == theirs[name]).all() for name in ours)


@pytest.mark.parametrize("strategy", ["diloco", "gossip"])
def test_every_screen_has_the_same_figures_all_its_life(
    strategy, homes, server, proxy, browser, tmp_path, shorten, monkeypatch
):
    shorten("daemon.page.server.REFRESH_S", 0.3)
    monkeypatch.chdir(tmp_path)
    founder, visitor, latecomer = homes("founder"), homes("visitor"), homes("latecomer")
    is_text = strategy == "diloco"
    options = (
        [*swarms.text(tmp_path), "--tokens=1B"] if is_text else [*swarms.table(tmp_path), "--steps=9000000"]
    )
    run(founder, "swarm", "create", "--name=life", f"--strategy={strategy}", *options)
    link = swarms.published(founder, server, "--page", proxy.url, "--about", "To see it through")
    screens = Screens(browser, founder, server, tmp_path)
    browser.call("/url", url=link)

    # empty
    assert screens.on_page("nobody has trained yet") == ""
    assert "ends" not in browser.text("#goal")
    assert "nobody has trained yet" in run(server, "credit")

    # training
    run(founder, "resume")
    until(lambda: screens.on_page("1 computer trains now"), "the page has no score", PATIENCE_S)
    until(lambda: len(server.call("status", "--json").json["account"]["curve"]) > 1, "no curve", PATIENCE_S)
    assert "1 computer trains now" in run(founder, "credit")

    # idle
    run(founder, "pause")
    idle = screens.agree("nobody trains now")
    assert "ends" not in browser.text("#goal")
    until(screens.has_the_same_credit, "`credit` and the page differ")
    assert "unconfirmed, online now" in browser.text("#members tbody")
    assert "confirming a time takes three" in browser.text("#members")
    assert "timed by three" not in browser.text("#members")

    # restarted
    run(server, "stop")
    server.command("bootstrap", "--pair", "-d", *server.ports)
    browser.call("/refresh")
    assert screens.agree("nobody trains now") == idle

    # ended
    progress = founder.now().progress
    steps = progress.steps + 20
    run(founder, "swarm", "set", f"tokens={steps * progress.step_tokens}" if is_text else f"steps={steps}")
    until(lambda: not founder.call("resume").code, "the founder does not restart")
    ended = founder.until(lambda it: it.node.test_loss is not None, "it does not end", PATIENCE_S)
    result = number(ended.node.test_loss)
    until(lambda: screens.on_page("the run has ended") == result, "the page lacks the result's score")
    assert screens.agree("the run has ended") == result
    assert browser.value("document.title").startswith("Finished")
    assert (GIVEN_AWAY in browser.text("#score")) == (not is_text)
    assert (GIVEN_AWAY in run(server, "status")) == (not is_text)
    assert swarms.COLUMN.encode() not in b"".join(
        fetch(server.page_port, one)[1] for one in ("/", "/page.json")
    )
    run(founder, "export", "--common", "-o", "founders.safetensors")
    view = founder.now().overview
    length = human_seconds(view.ended - view.began)
    assert browser.text("#state").endswith(f"after {length}.")
    assert founder.terminate() == 0
    assert f"; {length}, started" in screens.report(founder)

    # visited, while the founder is away and after a restart of the server
    run(server, "stop")
    server.command("bootstrap", "--pair", "-d", *server.ports)
    browser.call("/refresh")
    assert screens.on_page("the run has ended") == result
    assert browser.is_on_first_screen("#export-command")
    assert "The server keeps the model" in browser.text("#result")
    browser.value(WATCH)
    program, *words = shlex.split(browser.text("#export-command"))
    assert (program, words) == ("p2ptrain", ["export", link])
    exported = run(visitor, *words)
    assert f"loss {result}" in exported
    assert json.loads((tmp_path / "model.json").read_bytes())["members"] == 1
    assert same_weights("model.safetensors", "founders.safetensors")
    assert number(json.loads((tmp_path / "model.json").read_bytes())["loss"]) == result
    assert not list(visitor.folder.checkpoint.iterdir())
    run(visitor, "export", "--as=state_dict", "-o", "folder")
    card = (tmp_path / "folder" / "README.md").read_text("utf-8")
    assert f"loss {result}" in card
    assert re.findall("^- `([a-z-]+)`", card.partition("## Contributors")[2], re.M) == [founder.name]
    assert browser.value("document.querySelectorAll('#members tbody tr').length") == 1
    assert len(json.loads(fetch(server.page_port, "/page.json")[1])["credit"]["rows"]) <= 2
    assert (GIVEN_AWAY in card) == (not is_text)

    joined = run(latecomer, "join", link, "--yes")
    assert re.search(rf"the run has ended.* loss {result}.*`p2ptrain export`", joined)
    assert not latecomer.control.exists(), "it trains"
    assert ("Or add your files" in browser.shown()) == (not is_text)
    latecomer.start("start", *([] if is_text else ["--data", str(swarms.table(tmp_path, 2)[2])]))
    latecomer.until(lambda it: it.node.test_loss is not None, "it does not end", PATIENCE_S)
    assert latecomer.terminate() == 0
    if is_text:
        assert screens.agree("the run has ended", homes=[server]) == result
        assert browser.value("(window.states ?? new Set()).size") <= 1
    else:  # the page's command now fetches a model with the latecomer's rows, which nobody has scored
        until(lambda: "no score yet" in browser.text("#score"), "the page keeps the earlier score")
        assert screens.on_page("the run has ended") == ""
        assert "before the latest files were added" in run(server, "status")
    logs = (proxy.folder / "access.log").read_text() + server.log
    assert "/swarm/events" in logs
    assert "p2pt1" not in logs
