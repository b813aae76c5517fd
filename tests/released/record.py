"""Writes `606ba3a.zip`. Run it with a checkout of that commit on PYTHONPATH: `python record.py`.

The keys in the archive were made for it, and belong to no real swarm.
"""

import json
import shutil
import tempfile
import time
from pathlib import Path

from p2ptrain.cli.fleet import CONFIG, Member
from surface import control_fields, released_names

import p2ptrain
from p2ptrain import strategies


def record(folder):
    member, answers = Member(folder / "home", CONFIG.replace("[limits]", "map_port = false\n[limits]")), {}
    for name in strategies.names():
        made = "--task=digits", "--set=width=8", f"--name={name}", f"--strategy={name}", "--steps=200"
        member.command("swarm", "create", *made)
        member.start("start", name)
        while not (member.look() and member.finished):
            time.sleep(0.2)
        member.stop()
        answers[name] = {
            command: json.loads(member.command(*command.split(), name, "--json", "-"))
            for command in ("evaluate", "history", "swarm show")
        }
        del answers[name]["swarm show"]["folder"], answers[name]["evaluate"]["seconds"]
    member.command("identity", "backup", str(folder / "backup"))
    for log in member.home.glob("*.log"):
        log.unlink()
    (folder / "python.json").write_text(json.dumps(released_names()))
    checkout = Path(p2ptrain.__file__).parents[1]
    shutil.copy(checkout / "tests" / "daemon" / "commands.txt", folder)
    shutil.copytree(checkout / "examples", folder / "examples", ignore=shutil.ignore_patterns("__*"))
    (folder / "answers.json").write_text(json.dumps(answers))
    (folder / "control.json").write_text(json.dumps(sorted(control_fields())))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as place:
        record(Path(place))
        shutil.make_archive(str(Path(__file__).with_name("606ba3a")), "zip", place)
