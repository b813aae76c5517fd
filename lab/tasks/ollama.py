"""An Ollama of one's own, on loopback."""

import json
import os
import subprocess
from contextlib import contextmanager
from urllib.request import ProxyHandler, build_opener

from lab.daemon.helpers import until
from p2ptrain.home.swarms import free_port


class Ollama:
    def __init__(self, home):
        self._address = f"127.0.0.1:{free_port()}"
        own = {"HOME": str(home), "OLLAMA_HOST": self._address, "OLLAMA_NO_CLOUD": "1"}
        self.environment = {"PATH": os.environ["PATH"]} | own

    def call(self, route, **fields):
        body = json.dumps(fields).encode() if fields else None
        with build_opener(ProxyHandler({})).open(f"http://{self._address}/api/{route}", body, 120) as reply:
            return json.load(reply)

    def version(self):
        try:
            return tuple(map(int, self.call("version")["version"].split(".")[:2]))
        except OSError:
            return None

    def create(self, folder):
        command = "ollama", "create", "ours", "-f", "Modelfile"
        subprocess.run(command, cwd=folder, env=self.environment, check=True, capture_output=True)

    def ask(self, route, tokens, **fields):
        options = {"temperature": 0, "repeat_penalty": 1, "num_predict": tokens, "num_thread": 1}
        return self.call(route, model="ours", stream=False, keep_alive=0, options=options, **fields)


@contextmanager
def serving(home):
    one = Ollama(home)
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(["ollama", "serve"], env=one.environment, **quiet) as server:
        try:
            until(one.version, "Ollama does not start")
            yield one
        finally:
            server.terminate()
