"""Records a home with a release's own code, and with what that release says about it.

    PYTHON record.py NAME [FOLDER]

NAME is in `recordings.py`, and begins with the commit that PYTHON must have installed. The archive goes to
`homes/`. FOLDER keeps the homes as the release left them. The keys in an archive belong to no real swarm.
Run it without a network, as under `unshare -n`.
"""

import json
import os
import shutil
import sys
import tarfile
import tempfile
import time
from pathlib import Path

import facts
import msgspec
import samples
import script
from facts import answer, command
from recordings import RECORDINGS

HERE = Path(__file__).resolve().parent

CONFIG = """\
[network]
listen = "127.0.0.1"
lan = false
map_port = false
[limits]
threads = 1
in_use.duty = 1.0
[when]
on_battery = true
on_metered = true
gpu_shared = true
[training]
device = "cpu"
compile = false
"""

LASTING = """\
from datetime import timedelta
from p2ptrain.net.trust import authority
authority.ROOT_LIFE = authority.ISSUER_LIFE = authority.LEAF_LIFE = timedelta(days=25_000)
authority.BACKDATED = timedelta(days=3650)
"""
"""The only change to a release: its certificates hold on any day that the tests may run."""

LEFT_OUT = "*.log", "*previous*", "daemon.lock"
"""These name this computer's folders, or are large."""

LARGE_BYTES = 500_000
"""An earlier stage's weights are left out if they are as large as a GPT's."""

PATIENCE_S = 300


def wait(home, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition(status := answer(home, "status")):
        assert time.monotonic() < deadline, status
        time.sleep(0.3)


def data_option(recording, member):
    """Write a member's files if it needs any."""
    if recording.files is None or (member != "founder" and "--share-data" in recording.create):
        return []
    write, suffix = recording.files
    path = Path(f"{member}-files{suffix}")
    write(path, 0 if member == "founder" or "data=same" in recording.create else 1)
    return [f"--data={path}"]


def train(recording):
    if recording.base:
        recording.base(Path("base"))
    create = *recording.create.split(), *data_option(recording, "founder")
    command("founder", "swarm", "create", "--name=old", "--seed=1", *create)
    shutil.rmtree("base", ignore_errors=True)
    command("founder", "start", "-d", "--paused")
    for member in recording.members[1:]:
        role = ["--role=issuer"] if member == "server" else []
        invite = answer("founder", "invite", *role)["invite"]
        if member == "server":
            command(member, "bootstrap", invite, "-d")
        else:
            command(member, "join", invite, "--yes", *data_option(recording, member))
            command(member, "start", "-d")
    command("founder", "resume")
    for member in recording.trainers:
        wait(member, recording.until)
    if recording.next_stage:
        command("founder", "stop")
        samples.chats(Path("next-files.jsonl"), 2)
        command("founder", "swarm", "next", "--data=next-files.jsonl", "--yes", *recording.next_stage.split())
        command("founder", "start", "-d")
        wait(
            "founder", lambda status: any(Path().glob("founder/swarms/*/stages")) and recording.until(status)
        )


def ask(recording, home):
    found = {"identity": answer(home, "identity", "show")["id"], "swarm": answer(home, "swarm", "show")}
    del found["swarm"]["folder"]
    if any(Path(home).glob("swarms/*/credit")):
        found["credit"] = answer(home, "credit")
    if home == "server":
        return found
    if "--last" in command(home, "export", "--help"):
        found |= {"result": facts.weights(home), "last": facts.weights(home, "--last")}
    else:
        found["last"] = facts.weights(home)
    if recording.next_stage and recording.base:
        found["first_stage"] = facts.weights(home, "--stage=1")
    if recording.files:
        found["examples"] = facts.examples(home, recording.task)
    return found


def make_portable(folder, place):
    """Make the paths of the user's files relative. `archives.py` undoes it."""
    for file in folder.glob("*/swarms/*/data"):
        text = json.dumps(msgspec.msgpack.decode(file.read_bytes()))
        file.write_bytes(msgspec.msgpack.encode(json.loads(text.replace(f"{place}/", "./"))))
    for file in folder.glob("*/swarms/**/checkpoint/data.json"):
        file.write_text(file.read_text().replace(f"{place}/", "./"))
    for file in filter(Path.is_file, list(folder.rglob("*"))):
        if any(os.fsencode(one) in file.read_bytes() for one in (place, HERE, sys.prefix)):
            assert file.name.startswith("journal"), f"{file} names a folder of this computer"
            file.unlink()


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def record(name, place, spare):
    recording = RECORDINGS[name]
    os.chdir(place)
    for member in recording.members:
        Path(member).mkdir(mode=0o700)
        Path(member, "config.toml").write_text(CONFIG)
    try:
        train(recording) if recording.create else script.train("founder", 60)
    finally:
        for member in recording.members:
            if Path(member, "control.json").exists():
                command(member, "stop")
    command("founder", "identity", "backup", "backup")
    packed = shutil.copytree(place, spare / "packed", ignore=shutil.ignore_patterns(*LEFT_OUT))
    os.chdir(shutil.copytree(place, spare / "asked"))  # asking may write
    found = {member: ask(recording, member) for member in recording.members}
    for file in packed.glob("founder/swarms/*/stages/*/*/*"):
        if file.stat().st_size > LARGE_BYTES:
            file.unlink()
            found["founder"].setdefault("left_out", []).append("/".join(file.parts[-4:]))
    for folder in (place, packed):
        (folder / "facts.json").write_text(json.dumps(found))
    make_portable(packed, place)
    with tarfile.open(HERE / "homes" / f"{name}.tar.xz", "w:xz") as archive:
        archive.add(packed, ".", filter=without_owner)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        spare = Path(temporary)
        place = Path(sys.argv[2]).resolve() if sys.argv[2:] else spare / "place"
        place.mkdir(parents=True)
        (spare / "sitecustomize.py").write_text(LASTING)
        exec(LASTING)
        os.environ |= {"PYTHONPATH": f"{spare}{os.pathsep}{HERE}", "XDG_CACHE_HOME": str(spare / "cache")}
        record(sys.argv[1], place, spare)
