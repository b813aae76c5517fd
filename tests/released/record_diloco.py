"""Writes `880efb69-diloco.zip`: the state of a pair in the middle of its rounds. It holds no keys.

Run it in a checkout of that commit, with that folder on PYTHONPATH.
"""

import re
import shutil
import tempfile
import time
from pathlib import Path

from p2ptrain._bench.local_swarm import CONFIG, LocalDaemon
from p2ptrain.daemon.storage.swarms import Swarms


def record(homes, out):
    config = CONFIG.replace("[limits]", "map_port = false\n[limits]")
    founder, friend = (LocalDaemon(homes / name, config) for name in ("founder", "friend"))
    made = "--task=digits", "--set=width=8", "--strategy=diloco", "--strategy-set=fragments=4"
    founder.command("swarm", "create", *made, "--steps=1000000")
    founder.start("start", "--paused")
    friend.command("join", founder.invite(), "--yes")
    friend.start()
    founder.command("resume")
    while not (friend.refresh() and friend.status.notes.get("shared", 0) >= 10):
        time.sleep(0.2)
    for member in (founder, friend):
        member.client.stop()
    for member in (founder, friend):
        member._process.wait()
        folder = Swarms(member.home / "swarms").find(None)
        for name in ("checkpoint", "blobs"):
            spare = shutil.ignore_patterns("*previous*")
            shutil.copytree(folder.path / name, out / member.home.name / name, ignore=spare)
    (out / "manifest").write_bytes(folder.record().manifest)
    (out / "round").write_text(
        re.findall(r"shared round=(\d+)", (friend.home / "daemon.log").read_text())[-1]
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as homes, tempfile.TemporaryDirectory() as out:
        record(Path(homes), Path(out))
        shutil.make_archive(str(Path(__file__).with_name("880efb69-diloco")), "zip", out)
