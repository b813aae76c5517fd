"""Records the files that a release's commands write for the user, with their home.

    PYTHON outputs.py COMMIT

PYTHON must have that commit installed. Run it without a network, as under `unshare -n`.
"""

import os
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

COMMANDS = [
    "export",
    "export --as state_dict -o folder",
    "report",
    "history --json history.json",
    "task list --json tasks.json",
    "credit badge me.svg",
    "swarms --write swarms.json",
    "task run digits --steps 5 --save alone.safetensors",
    "try --task table --data table.csv --set target=y table.csv -o predictions.csv",
]


def record(commit, place):
    from facts import command
    from record import CONFIG, HERE, LEFT_OUT, make_portable, wait, without_owner

    os.chdir(place)
    Path("home").mkdir(mode=0o700)
    Path("home/config.toml").write_text(CONFIG)
    Path("table.csv").write_text("x,y\n" + "".join(f"{at % 7 + 0.5},{'ab'[at % 2]}\n" for at in range(200)))
    command("home", "swarm", "create", "--name=old", "--task=digits", "--steps=20", "--seed=1")
    command("home", "start", "-d")
    try:
        wait("home", lambda status: status["node"]["test_loss"] is not None)
    finally:
        command("home", "stop")
    for words in COMMANDS:
        command("home", *words.split())
    packed = shutil.copytree(place, place.with_name("packed"), ignore=shutil.ignore_patterns(*LEFT_OUT))
    make_portable(packed, place)
    with tarfile.open(HERE / f"{commit}-outputs.tar.xz", "w:xz") as archive:
        archive.add(packed, ".", filter=without_owner)


if __name__ == "__main__":
    from record import LASTING

    with tempfile.TemporaryDirectory() as spare:
        Path(spare, "sitecustomize.py").write_text(LASTING)
        exec(LASTING)
        paths = filter(None, [spare, os.environ.get("PYTHONPATH")])
        os.environ |= {"PYTHONPATH": os.pathsep.join(paths), "XDG_CACHE_HOME": f"{spare}/cache"}
        Path(spare, "place").mkdir()
        record(sys.argv[1], Path(spare, "place"))
