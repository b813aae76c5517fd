"""Builds what every run shares: CPython for Windows, its libraries, and Wine's system folder."""

import hashlib
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from filelock import FileLock

from tests.wine.windows import ROOT, WINE, WINESERVER, environment

TOOLS = {WINE: "wine wine64", "ld": "binutils", "ip": "iproute2", "micromamba": "micromamba"}
"""Programs, and the packages that have them."""

VERSION = (ROOT / ".python-version").read_text().strip()
"""The one that the README installs on Windows."""


def missing_tools() -> list[str]:
    return [package for program, package in TOOLS.items() if not shutil.which(program)]


def build(folder: Path) -> None:
    """Make the parts of `folder` that are missing or outdated. They take 2 GB."""
    stamp = hashlib.sha256(Path(__file__).read_bytes() + str(_requirements()).encode()).hexdigest()

    def make(name, fill):
        target, done = folder / name, folder / f"{name}.done"
        if not done.exists() or done.read_text() != stamp:
            done.unlink(missing_ok=True)
            shutil.rmtree(target, ignore_errors=True)
            fill(target)
            done.write_text(stamp)

    parts = {"python": _python, "libraries": _libraries, "prefix": _prefix}
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / "lock"), ThreadPoolExecutor() as pool:
        list(pool.map(make, parts, parts.values()))


def _run(*command, **options) -> None:
    done = subprocess.run(command, input="", capture_output=True, text=True, **options)
    if done.returncode:
        sys.exit(f"{command[0]} failed:\n{done.stdout}{done.stderr}")


def _python(target: Path) -> None:
    cache = target.with_name("conda")
    channel = "--platform", "win-64", "--override-channels", "-c", "conda-forge"
    _run("micromamba", "create", "-y", "-r", cache, "-p", target, *channel, f"python={VERSION}")
    for unused in (cache, target / "lib", target / "bin"):  # Wine would take `lib` for `Lib`
        shutil.rmtree(unused, ignore_errors=True)
    for library in target.glob("Library/bin/*.dll"):  # otherwise only `conda activate` finds them
        shutil.copy(library, target / "DLLs")
    # Wine 8 lacks what these two need. `platform` and `shutil` do without them if they are missing.
    (target / "DLLs" / "_wmi.pyd").unlink()
    with (target / "Lib" / "shutil.py").open("a") as module:
        module.write("\ndel _winapi.CopyFile2\n")


def _requirements() -> list[str]:
    """List every package, because pip would resolve them for Linux whatever `--platform` says."""
    pinned = re.findall(r"^\S+==\S+", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    torch = re.findall(r"torch(?:vision)?==[\d.]+", (ROOT / "README.md").read_text("utf-8"))
    unused = "uv", "uvloop"
    return sorted(
        {one for one in pinned if one.partition("==")[0] not in unused} | {*torch, "colorama", "tzdata"}
    )


def _libraries(target: Path) -> None:
    wheels = "--only-binary", ":all:", "--platform", "win_amd64", "--python-version", VERSION
    pip = sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile"
    _run(*pip, *wheels, "--target", target, *_requirements())


def _prefix(target: Path) -> None:
    script = f"{WINE} winecfg -v win10 && {WINESERVER} -w"
    _run("unshare", "--net", "--map-root-user", "sh", "-c", script, env=environment(target))
    library = target / "drive_c/windows/system32/bcryptprimitives.dll"
    if not library.exists():
        # Rust's random numbers come from here. Wine 8 has only an older function with the same arguments.
        (target / "random.def").write_text("EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")
        (target / "random.s").write_text("ret\n")
        _run("as", "-o", "random.o", "random.s", cwd=target)
        _run("objcopy", "-O", "pe-x86-64", "random.o", cwd=target)
        _run(
            "ld", "-m", "i386pep", "--shared", "-e", "0", "-o", library, "random.def", "random.o", cwd=target
        )
