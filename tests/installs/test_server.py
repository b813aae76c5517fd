"""The server's install, made with the words of HOSTING.md, is small and does a server's whole job."""

import os
import re
import subprocess
import sys
import urllib.request

import pytest

from lab.daemon.helpers import MARK, ROOT
from lab.own_files import own_cache  # noqa: F401
from lab.stand_in_hub import running_hub  # noqa: F401
from p2ptrain.cli.common.output import INTERNAL_ERROR
from tests.cli.readme import real_run
from tests.daemon.server import Server
from tests.systems import only_linux_has

pytestmark = [only_linux_has("the server's instructions"), pytest.mark.filterwarnings("ignore")]


@pytest.fixture(scope="module")
def environment(tmp_path_factory, real_certificates):
    folder = tmp_path_factory.mktemp("server")
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    line = re.search(r"^pip install \S+", (ROOT / "docs" / "HOSTING.md").read_text("utf-8"), re.M)[0]
    # Compiled modules count towards the size, whatever pip's settings are here.
    subprocess.run([folder / "bin" / "python", "-m", *line.split(), "-q", "--compile"], cwd=ROOT, check=True)
    return folder


class SmallServer(Server):
    def run(self, *words):
        command = [self.program, "--home", self.home, *words]
        marked = os.environ | {MARK: str(self.home)}
        return subprocess.run(command, cwd=self.home, env=marked, input="", capture_output=True, text=True)

    def command(self, *words):
        done = self.run(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


@pytest.fixture
def server(environment, tmp_path):
    made = SmallServer(tmp_path / "server").prepare()
    made.program = environment / "bin" / "p2ptrain"
    yield made
    made.end()


def test_it_is_under_250_mb(environment):
    on_disk = int(subprocess.check_output(["du", "-s", "--block-size=1", environment]).split()[0])
    assert on_disk < 250e6


def test_it_carries_the_readmes_real_run(server, homes, hub, tmp_path):
    invite = real_run(server, homes("founder"), homes("friend"), hub, tmp_path)
    with urllib.request.urlopen(f"http://127.0.0.1:{server.page_port}") as page:
        assert b"Follow the steps in the message" in page.read()
    assert server.command("invite").strip() == invite
    assert "left out on a server" in " ".join(server.run("doctor").stdout.split())
    for words in ("status", "peers", "logs", "credit", "swarm snapshots", "config list", "service show"):
        server.command(*words.split())
    assert "Traceback" not in server.log


@pytest.mark.parametrize("words", ["start", "join x", "advise text", "bench gpu"])
def test_a_command_that_needs_torch_says_how_to_get_it(server, words):
    done = server.run(*words.split())
    assert done.returncode == 2
    assert f"pip install {ROOT}`" in done.stderr
    assert INTERNAL_ERROR not in done.stderr
    assert not list(server.home.glob("swarms/*"))
