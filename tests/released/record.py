"""Writes `606ba3a.zip`. Run it with a checkout of that commit on PYTHONPATH: `python record.py`.

The keys in the archive were made for it, and belong to no real swarm.
"""

import json
import shutil
import tempfile
import time
from pathlib import Path

import msgspec

import p2ptrain
from p2ptrain import strategies
from p2ptrain.cli.local_swarm import CONFIG, LocalDaemon
from p2ptrain.control.routes import ROUTES


def fields(kind, path):
    """Give the path of every JSON field below a type of `msgspec.inspect`."""
    yield path
    for field in getattr(kind, "fields", ()):
        yield from fields(field.type, f"{path}.{field.encode_name}")
    inner = [getattr(kind, name) for name in ("type", "item_type", "value_type") if hasattr(kind, name)]
    for one in [*getattr(kind, "types", ()), *inner]:
        yield from fields(one, path)


def control_fields():
    return {
        path
        for route in ROUTES
        for side in ("takes", "gives")
        for path in fields(
            msgspec.inspect.type_info(getattr(route, side)), f"{route.method} {route.path} {side}"
        )
    }


def record(folder):
    member, answers = (
        LocalDaemon(folder / "home", CONFIG.replace("[limits]", "map_port = false\n[limits]")),
        {},
    )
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
    checkout = Path(p2ptrain.__file__).parents[1]
    shutil.copy(checkout / "tests" / "daemon" / "commands.txt", folder)
    shutil.copytree(checkout / "examples", folder / "examples", ignore=shutil.ignore_patterns("__*"))
    (folder / "answers.json").write_text(json.dumps(answers))
    (folder / "control.json").write_text(json.dumps(sorted(control_fields())))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as place:
        record(Path(place))
        shutil.make_archive(str(Path(__file__).with_name("606ba3a")), "zip", place)
