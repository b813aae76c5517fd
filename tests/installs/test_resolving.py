"""Each install line has wheels for its systems, as far as PyPI can tell. PyTorch's own index is not asked."""

import os
import re
import subprocess
import sys
import tomllib

import pytest

from lab.daemon.helpers import ROOT

LINUX, WINDOWS, MAC = "x86_64-manylinux_2_28", "x86_64-pc-windows-msvc", "aarch64-apple-darwin"
SYSTEMS = {"Linux": LINUX, "Windows": WINDOWS, "Apple silicon": MAC}

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
PYTHONS = [one.split()[-1] for one in PROJECT["classifiers"] if ":: 3." in one]

ROWS = re.findall(r"^\| (.+) \| `(uv tool install .+)` \|$", (ROOT / "README.md").read_text("utf-8"), re.M)


def resolve(system, python, *options, folder=".", macos="14.0"):
    """Return why the project does not resolve, or nothing."""
    command = [sys.executable, "-m", "uv", "pip", "compile", "-q", f"{folder}/pyproject.toml", *options]
    command += ["--python-platform", system, "--python-version", python, "--only-binary", ":all:"]
    environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": macos, "UV_PYTHON_DOWNLOADS": "never"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    return done.stderr if done.returncode else ""


def test_the_table_has_a_row_for_each_system():
    assert all(any(name in computer for computer, _ in ROWS) for name in SYSTEMS)


@pytest.mark.parametrize(("computer", "line"), ROWS)
def test_each_row_of_the_table_resolves(computer, line):
    python = re.search(r"--python (\S+)", line)[1]
    extras = [f"--extra={one}" for one in re.findall(r"\[(\w+)\]", line)]
    for system in [one for name, one in SYSTEMS.items() if name in computer] or [LINUX, WINDOWS]:
        assert resolve(system, python, *extras) == ""
        assert resolve(system, python, *extras, "--extra=models") == ""


@pytest.mark.parametrize("python", PYTHONS)
def test_each_python_gets_the_newest_and_the_pinned_libraries(python):
    for system in SYSTEMS.values():
        assert resolve(system, python) == ""
        assert resolve(system, python, "--extra=test", "--constraint=constraints.txt") == ""


@pytest.mark.parametrize("python", PYTHONS)
def test_the_server_resolves_also_for_arm(python):
    for system in (LINUX, "aarch64-manylinux_2_28"):
        assert resolve(system, python, folder="server") == ""


def test_an_intel_mac_gets_no_torch():
    assert "torch" in resolve("x86_64-apple-darwin", PYTHONS[-1])
