"""Run the CUDA path without a GPU, on the hollow card of `card.c`. It needs Linux (x86-64), gcc and 6 GB.

\b
    python -m tests.hollow                   # all its tests
    python -m tests.hollow --short           # those of CI
    python -m tests.hollow -k memory         # with arguments for pytest
    python -m tests.hollow --python -m benchmarks.training.gpu_step

It shows memory, kernels and device mistakes, and never values or speed. Loopback is the only network.
"""

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import click
from filelock import FileLock
from platformdirs import user_cache_path

HERE = Path(__file__).parent

TORCH = "2.14.1"
"""PyPI has it as a build for CUDA 13, whose functions `card.c` replaces."""

NAMESPACES = "--map-root-user", "--net", "--mount"
OFFLINE = "unshare", *NAMESPACES, "sh", "-c", 'ip link set lo up && exec "$@"', "-"


@click.command(help=__doc__, context_settings={"ignore_unknown_options": True})
@click.argument("args", nargs=-1, type=click.UNPROCESSED)
@click.option("--short", "is_short", is_flag=True, help="Leave out the thorough tests.")
@click.option("--python", "is_for_python", is_flag=True, help="Give the arguments to Python instead.")
@click.option("--cache", type=Path, default=user_cache_path("p2ptrain-tests") / "hollow", show_default=True)
def main(args: tuple[str, ...], is_short: bool, is_for_python: bool, cache: Path) -> None:
    folder = cache.resolve() / f"{sys.implementation.cache_tag}-torch-{TORCH}"
    folder.mkdir(parents=True, exist_ok=True)
    with FileLock(folder / "lock"):
        card = _compile_card(folder, _install_torch(folder))
    environment = os.environ | {
        "LD_PRELOAD": str(card),
        "TRITON_LIBCUDA_PATH": str(folder),
        # What is compiled and tuned here must never reach a real GPU's caches.
        "TRITON_HOME": str(folder),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "TORCHINDUCTOR_CACHE_DIR": str(folder / "compiled"),
        "CXX": "absent",  # as on a gaming PC
    }
    if not is_for_python:
        marks = "not thorough" if is_short else ""
        args = ("-m", "pytest", "-n0", "--timeout=1800", "-m", marks, str(HERE), *args)
    os.execvpe(OFFLINE[0], [*OFFLINE, str(folder / "bin" / "python"), *args], environment)


def _install_torch(folder: Path) -> Path:
    """Make an environment that borrows all but torch from this one. Return its folder of libraries."""
    libraries = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    borrowed = libraries / "borrowed.pth"
    if not borrowed.exists():
        venv.create(folder, with_pip=True)
        subprocess.run(
            [folder / "bin" / "pip", "install", "-q", "--no-compile", f"torch=={TORCH}"], check=True
        )
    root = HERE.parents[1]
    borrowed.write_text(f"{root}\n{root / 'tui'}\n{sysconfig.get_path('purelib')}\n")
    return libraries


def _compile_card(folder: Path, libraries: Path) -> Path:
    headers = [f"-I{libraries / one}/include" for one in ("nvidia/cu13", "triton/backends/nvidia")]
    flags = "-O2", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1"
    subprocess.run(["gcc", *flags, *headers, HERE / "card.c", "-o", folder / "card.new"], check=True)
    return (folder / "card.new").replace(folder / "libcuda.so.1")


if __name__ == "__main__":
    main()
