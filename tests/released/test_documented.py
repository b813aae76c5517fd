"""A program that follows the user docs of e70bf9e1 finds its modules, options and JSON fields.

`documented.json` has that release's `options` and `control_fields`.
"""

import json
import pkgutil
import re
from pathlib import Path

import msgspec
import pytest

from p2ptrain import api
from p2ptrain.control.routes import ROUTES

HERE = Path(__file__).parent
ROOT = HERE.parents[1]

PATHS = {
    "": "Task attach Attached",
    ".api": "OWN Attached Client ConfigError Context ControlError Learned ManifestError Message "
    "P2PTrainError PeerMessage Progress Recipe Slot Status Task attach effects inputs",
    ".__main__": "",
    ".hf": "Swarm",
    ".lightning": "Swarm",
    ".cli.main": "cli main",
    ".tasks.digits": "data task",
    ".control.api": "Status",
    ".control.client": "Client",
    ".control.live": "watch",
    ".protocol.effects": "Adopt Combine Evaluate Finish Note",
    ".protocol.inputs": "Adopted Evaluated Fetched FetchFailed LearnFailed Published Trained",
    ".protocol.types": "OWN Slot",
    ".trainer.recipe": "Recipe",
    ".trainer.swarm_files": "",
    ".coordination.contract": "Context",
    ".coordination.progress": "Progress Progress.train_together",
    ".coordination.finalisation": "",
    ".coordination.base_strategy": "BaseStrategy",
    ".coordination.error_feedback": "",
    ".coordination.leader_election": "",
    ".coordination.download_queue": "",
    ".coordination.deadlines": "",
    ".coordination.bookkeeping": "",
}

REMOVED = (
    "bench codecs",
    "bench ring",
    "bench transfer",
    "bench train --model",
    "strategies",
    "swarm forget",
)
"""No user doc names these. The changelog says what replaces them."""


def options(commands):
    """Return each command of a commands.txt, alone and with each of its options."""
    found, command = set(), ""
    for line in commands.splitlines():
        if line.startswith("p2ptrain"):
            command = " ".join(re.findall(r" ([a-z][\w-]*)", line))
            found.add(command)
        else:
            found |= {f"{command} {option}" for option in re.findall(r"(?<!\S)--?[\w-]+", line)}
    return found


def fields(kind, path):
    """Yield the path of every JSON field below a type of `msgspec.inspect`."""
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
        for path in fields(msgspec.inspect.type_info(getattr(route, side)), f"{route.path} {side}")
    }


def recorded(name):
    return set(json.loads((HERE / "documented.json").read_text("utf-8"))[name])


@pytest.mark.filterwarnings("ignore")  # Lightning's, on import
@pytest.mark.parametrize("path", PATHS)
def test_each_documented_path_is_imported(path):
    assert pkgutil.resolve_name(f"p2ptrain{path}:").__name__ == f"p2ptrain{path}"
    for name in PATHS[path].split():
        assert pkgutil.resolve_name(f"p2ptrain{path}:{name}") is not None


def test_the_docs_and_examples_import_only_those_paths():
    pages = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("docs/reference/*.md")]
    text = "\n".join(file.read_text("utf-8") for file in [*pages, *ROOT.glob("examples/**/*.py")])
    imported = set(re.findall(r"from p2ptrain([\w.]*) import (\w+)", text))
    assert len(imported) > 5
    assert [one for one in imported if one[0] not in PATHS and ".".join(one) not in PATHS] == []


def test_every_name_for_users_is_in_the_manual():
    page = (ROOT / "docs" / "reference" / "API.md").read_text("utf-8")
    assert [name for name in api.__all__ if f"`{name}`" not in page] == []


def test_the_commands_and_options_are_there():
    today = options((ROOT / "tests" / "cli" / "commands.txt").read_text("utf-8"))
    assert [one for one in recorded("options") - today if not one.startswith(REMOVED)] == []


def test_the_fields_of_the_control_api_are_there():
    assert recorded("control_fields") - control_fields() == set()
