"""An evening of a member on Windows, beside a founder on Linux: `python -m tests.wine --member`."""

import json
import os
import re
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from lab.daemon.helpers import until
from lab.own_files import own_cache, write_story  # noqa: F401
from p2ptrain.control.client import Client
from p2ptrain.home.swarms import free_port
from p2ptrain.protocol.errors import ControlError
from p2ptrain.strategies.diloco.history.engine import ASLEEP_S
from tests.daemon.conftest import home, homes  # noqa: F401
from tests.wine.windows import P2PTRAIN, PREFIX, PYTHON, PYTHONW, Windows

pytestmark = [
    pytest.mark.skipif(PREFIX not in os.environ, reason="run `python -m tests.wine --member`"),
    pytest.mark.timeout(1500),
]

PATIENCE_S = 300.0

WITHOUT_STREAMS = """
import subprocess, sys
nothing = subprocess.STARTUPINFO(dwFlags=subprocess.STARTF_USESTDHANDLES)
process = subprocess.Popen(sys.argv[1:], startupinfo=nothing)
sys.exit(0 if "--started-by" in sys.argv else process.wait())
"""


class Member:
    def __init__(self, has_console):
        self.windows = Windows(Path(os.environ[PREFIX]))
        self._has_console = has_console
        name = f"Zoë Müller 家 {has_console:d}"
        self.home, self.path = self.windows.drive / "users" / name, f"C:\\users\\{name}"

    def run(self, *args):
        hidden = PYTHON, "-c", WITHOUT_STREAMS, PYTHONW, "-m", "p2ptrain"
        return self.windows.output(*[P2PTRAIN] if self._has_console else hidden, "--home", self.path, *args)

    def start(self):
        self.run("start", *["-d"] if self._has_console else ["--started-by", "task-scheduler"])

    def until(self, condition, what):
        def status():
            with suppress(ControlError):
                found = Client(self.home / "control.json").status()
                return condition(found) and found

        return until(status, what, PATIENCE_S)

    @property
    def log(self):
        return (self.home / "daemon.log").read_text("utf-8")

    @property
    def processes(self):
        """As Linux sees them. This namespace has no other Python for Windows."""
        return [
            one for one in psutil.process_iter(["name"]) if one.info["name"] in ("python.exe", "pythonw.exe")
        ]


def hashes(log):
    return re.findall(r"shared round=\d+ hash=\w+", log)


def train_together(founder, member):
    """Wait until both are in the rounds, and have had the same weights twice more."""

    def agreed():
        return len(set(hashes(founder.log)) & set(hashes(member.log)))

    step = member.until(lambda it: it.node.activity.startswith("round"), "it is in no round").node.step
    before = agreed()
    return member.until(lambda it: agreed() >= before + 2 and it.node.step > step, "the hashes differ")


def tensors(file):
    data = file.read_bytes()
    return data[8 + int.from_bytes(data[:8], "little") :]


@pytest.mark.parametrize("has_console", [True, False], ids=["console", "no console"])
def test_a_member_comes_and_goes_and_ends_with_the_same_weights(home, tmp_path, has_console):  # noqa: F811
    founder, member, port = home, Member(has_console), free_port()
    data = "--data", write_story(tmp_path / "story.txt", lines=20_000), "--share-data", "--yes"
    small = "--set=size=1m", "--set=context=32", "--set=batch_size=4", "--strategy-set=fragments=4"
    founder.found(*data, *small, "--strategy=diloco", "--tokens=100M", task="text")
    for setting in (("page.serve", "true"), ("page.port", port), ("limits.duty", "30%")):
        founder.call("config", "set", *setting)
    founder.trains()
    link = founder.call("publish", "--page", f"http://127.0.0.1:{port}", "--yes", "--json").json["link"]
    member.run("config", "set", "network.listen", "127.0.0.1")
    try:
        member.run("join", link, "--yes")
        step = train_together(founder, member).node.step

        member.run("export", "--as", "transformers", "-o", f"{member.path}\\früh")
        assert json.loads((member.home / "früh" / "config.json").read_text())["num_hidden_layers"] == 4
        assert member.until(bool, "it has died").node.saved_step >= step

        for process in member.processes:  # a power cut
            with suppress(psutil.NoSuchProcess):
                process.kill()
        member.start()
        train_together(founder, member)

        asleep = member.processes  # as on Windows, their clocks run on
        for process in asleep:
            process.suspend()
        time.sleep(ASLEEP_S + 15)
        for process in asleep:
            process.resume()
        step = train_together(founder, member).node.step

        member.windows.output("wineboot", "--end-session", "--kill")  # logoff
        assert "login is ending" in member.log
        assert member.log.rstrip().endswith("stopped")
        member.start()
        train_together(founder, member)
        assert int(re.findall(r"trainer_ready step=(\d+)", member.log)[-1]) >= step

        assert founder.call("swarm", "finish", "--yes").code == 0
        member.until(lambda it: it.node.state == "finished", "it does not finish")
        founder.until(lambda it: it.node.state == "finished", "it does not finish", PATIENCE_S)
        member.run("stop")
        assert founder.terminate() == 0
        member.run("export", "-o", f"{member.path}\\last.safetensors")
        assert founder.call("export", "-o", tmp_path / "last.safetensors").code == 0
        assert hashes(member.log)[-1] == hashes(founder.log)[-1]
        assert tensors(member.home / "last.safetensors") == tensors(tmp_path / "last.safetensors")
        assert not re.search("internal error|Traceback|could not be|peer_charged", member.log)
    finally:
        print(re.sub(".*shared round.*\n", "", member.log)[-6000:])  # noqa: T201 - pytest shows it after a failure
        for process in member.processes:
            with suppress(psutil.NoSuchProcess):
                process.kill()
