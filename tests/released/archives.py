"""Unpacks the homes that `record.py` has recorded."""

import json
import tarfile
from pathlib import Path

import msgspec
import pytest

HERE = Path(__file__).parent
NAMES = sorted(one.name.removesuffix(".tar.xz") for one in (HERE / "homes").glob("*.tar.xz"))


def unpack(name, folder):
    """Put a recording's homes and files into a folder. Return what the release said about each home."""
    with tarfile.open(HERE / "homes" / f"{name}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    for path in folder.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)
    for file in folder.glob("*/swarms/*/data"):
        file.write_bytes(msgspec.msgpack.encode(_placed(msgspec.msgpack.decode(file.read_bytes()), folder)))
    for file in folder.glob("*/swarms/**/checkpoint/data.json"):
        file.write_text(json.dumps(_placed(json.loads(file.read_bytes()), folder)))
    return json.loads((folder / "facts.json").read_bytes())


def _placed(value, folder):
    if isinstance(value, dict):
        return {key: _placed(one, folder) for key, one in value.items()}
    if isinstance(value, list):
        return [_placed(one, folder) for one in value]
    return str(folder / value) if isinstance(value, str) and value.startswith("./") else value


def still_shown(swarm):
    """Return a release's `swarm show` without push-sum, and two fields that only served older members."""
    if swarm.get("strategy_config") == {"mode": "push_sum"}:
        swarm = swarm | {"strategy_config": {}}
    return {key: one for key, one in swarm.items() if key not in ("rounds", "needs")}


def assert_within(old, new):
    """Keys may be added; numbers may round otherwise on another processor."""
    if isinstance(old, dict | list):
        assert isinstance(old, dict) or len(old) == len(new)
        for key in old if isinstance(old, dict) else range(len(old)):
            assert_within(old[key], new[key])
    else:
        assert new == (pytest.approx(old, rel=1e-4) if isinstance(old, float) else old)
