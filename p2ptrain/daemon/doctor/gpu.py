"""Starts the process that looks at torch, and reads what it found before patience ended.

Is the GPU used: what the system has, what the driver can, and what torch makes of it.
"""

import contextlib
import importlib.util
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import failure, ok, skipped, warning
from p2ptrain.daemon.runtime import command_line
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.trainer.process.hardware import Equipment, Stage, Wanted

PCI = Path("/sys/bus/pci/devices")
KFD = Path("/dev/kfd")
"""There if the driver of an AMD card can compute."""

NVIDIA_SMI_S: Seconds = 3.0
"""It takes 0.1 s; with a broken driver it can hang."""

FREE_MIN = GIB
"""Below, small nets fail already: CUDA itself takes half of it (guess)."""

TURING, MAXWELL = (7, 5), (5, 0)
"""The oldest compute capabilities that torch's builds for CUDA 13 and for CUDA 12.6 have kernels for."""

_WSL = Path("/usr/lib/wsl/lib/nvidia-smi")


class Cards(Struct, frozen=True):
    """What this computer has, whatever torch knows of it.

    nvidia: a card of theirs; amd: one that the system's driver can compute on.
    driver: NVIDIA's, as it calls itself; empty: none answers. cuda: the newest that it can.
    """

    nvidia: bool = False
    amd: bool = False
    driver: str = ""
    cuda: str = ""


def find_cards(pci: Path = PCI, kfd: Path = KFD) -> Cards:
    """Ask the system and NVIDIA's driver; takes 0.1 s where there is one."""
    driver, cuda = _ask_driver()
    return Cards(bool(driver) or "0x10de" in _display_vendors(pci), kfd.exists(), driver, cuda)


def is_left_idle(cards: Cards, torch: Path | None = None) -> bool:
    """Say whether there is an NVIDIA card and a torch that cannot use it, without importing torch.

    Args:
        cards: of this computer.
        torch: torch's folder; None: as installed.
    """
    if not cards.nvidia:
        return False
    spec = None if torch else importlib.util.find_spec("torch")
    folder = torch or (Path(spec.origin).parent if spec and spec.origin else None)
    try:
        built = (folder / "version.py").read_text() if folder else ""
    except OSError:
        return False
    return re.search(r"^cuda\b.*= *None$", built, re.MULTILINE) is not None


def read_driver(text: str) -> tuple[str, str]:
    """Read the versions of the driver and of the newest CUDA from what `nvidia-smi` prints."""
    driver = re.search(r"Driver Version: *([\d.]+)", text)
    cuda = re.search(r"CUDA[A-Z ]* Version: *([\d.]+)", text)
    return driver[1] if driver else "", cuda[1] if cuda else ""


def gpu(cards: Cards, found: Equipment, wanted: str = "auto") -> Finding:
    """Say whether training uses the best device that is here; `wanted`: as the settings have it."""
    if found.stage < Stage.DEVICES:
        return _not_looked_at(cards, found)
    if not found.chosen and not any(one.trouble for one in found.gpus):
        return failure("gpu", found.trouble, "set `device` under [training] to one that is here, or to auto")
    kind = wanted.partition(":")[0]
    if kind == "cpu":
        return ok("gpu", f"not used: `device` is cpu; {found.chosen}")
    for one in found.gpus:
        if one.trouble:
            repair = _repair(None if found.hip else one.capability)
            return failure("gpu", f"{one.name} does not compute: {one.trouble}", repair)
    if found.gpus:
        return _free(found)
    return _unused(cards, found)


def _repair(capability: tuple[int, int] | None) -> str:
    if capability is not None and capability < MAXWELL:
        return "no current torch supports this card: `p2ptrain config set training.device cpu`"
    if capability is not None and capability < TURING:  # `auto` goes by the driver, not by the card
        return reinstall(backend="cu126")
    return f"{reinstall()}; if that does not help, update the driver"


def reinstall(python: str = sys.executable, backend: str = "auto") -> str:
    """Say which command puts the torch for this computer's GPU in place."""
    uv = "" if shutil.which("uv") else "install uv (docs.astral.sh/uv), then "
    words = "uv", "pip", "install", "--python", python, "--reinstall-package", "torch"
    return f"{uv}`{command_line(*words, '--torch-backend', backend, 'torch')}` installs the torch for it"


def _not_looked_at(cards: Cards, found: Equipment) -> Finding:
    if found.trouble:
        return failure("gpu", f"torch does not run: {found.trouble}", reinstall())
    what = "torch" if found.stage is Stage.BEGUN else "the GPU's driver"
    return skipped("gpu", f"{what} did not answer in time; the computer may be busy")


def _free(found: Equipment) -> Finding:
    one = found.gpus[0]
    if not one.total_bytes:
        return ok("gpu", found.chosen)
    best = max(found.gpus, key=lambda gpu: gpu.free_bytes)
    seen = f"{found.chosen}; {best.free_bytes / GIB:.1f} GiB free"
    if best.free_bytes < FREE_MIN:
        return warning("gpu", seen, "end other programs that use it; `nvidia-smi` or `rocm-smi` lists them")
    return ok("gpu", seen)


def _unused(cards: Cards, found: Equipment) -> Finding:
    """Say why training takes the CPU."""
    seen = f"training on the {found.chosen}"
    if cards.nvidia and not cards.driver:
        return failure(
            "gpu", f"an NVIDIA card without its driver; {seen}", "install NVIDIA's driver, and restart"
        )
    if cards.nvidia and not found.cuda:
        return failure("gpu", f"an NVIDIA card, but this torch is for CPUs only; {seen}", reinstall())
    if cards.nvidia and _major(cards.cuda) < _major(found.cuda):
        old = (
            f"the NVIDIA driver {cards.driver} knows CUDA {cards.cuda}, this torch needs {found.cuda}; {seen}"
        )
        return failure("gpu", old, f"update the driver; or {reinstall()}")
    if cards.nvidia:
        why = found.trouble or "torch sees no card"
        return failure(
            "gpu",
            f"the NVIDIA card cannot be used: {why}; {seen}",
            "restart the computer, then look at `nvidia-smi`",
        )
    if cards.amd and not found.hip:
        repair = f"if ROCm knows this card: {reinstall()}"
        return warning("gpu", f"an AMD card, but this torch is without ROCm; {seen}", repair)
    return ok("gpu", f"none found; {seen}")


def _major(version: str) -> int:
    head = version.partition(".")[0]
    return int(head) if head.isdecimal() else 0


def _ask_driver() -> tuple[str, str]:
    program = shutil.which("nvidia-smi") or (str(_WSL) if _WSL.exists() else "")
    if not program:
        return "", ""
    try:
        done = subprocess.run(
            [program], capture_output=True, text=True, timeout=NVIDIA_SMI_S, errors="replace"
        )
    except (OSError, subprocess.TimeoutExpired):
        return "", ""
    return read_driver(done.stdout)


def _display_vendors(pci: Path) -> set[str]:
    """Return the makers of the display and 3D controllers, where the system lists them as files."""
    found = set()
    for device in pci.glob("*"):
        try:
            if (device / "class").read_text().startswith("0x03"):
                found.add((device / "vendor").read_text().strip())
        except OSError:
            continue
    return found


PATIENCE_S: Seconds = 8.0
"""From the start on. Importing torch takes 1 to 3 s (measured, 2026-11-20), a cold disk longer."""

WORDS_CHARS_MAX = 300


class Probing:
    """A look at torch under way.

    Args:
        wanted: what to look at.
        command: starts it.
    """

    def __init__(
        self,
        wanted: Wanted,
        command: tuple[str, ...] = (sys.executable, "-m", "p2ptrain.trainer.process.probe"),
    ) -> None:
        self._ends = time.monotonic() + PATIENCE_S
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # its last words say why
            self._process.stdin.write(msgspec.json.encode(wanted))
            self._process.stdin.close()
        self._process.stdin = None

    def finish(self) -> Equipment:
        """Wait for the end, but not for ever; what died or hung left what it found before."""
        try:
            out, err = self._process.communicate(timeout=max(0.0, self._ends - time.monotonic()))
            late = False
        except subprocess.TimeoutExpired:
            self._process.kill()
            out, err = self._process.communicate()
            late = True
        found = Equipment()
        for line in out.splitlines():
            found = msgspec.json.decode(line, type=Equipment)
        if late or self._process.returncode == 0:
            return found
        return _with_trouble(found, _last_words(err, self._process.returncode))


def _with_trouble(found: Equipment, words: str) -> Equipment:
    """Say of the stage that came next why it failed."""
    if found.stage < Stage.DEVICES:
        return replace(found, trouble=words)
    blamed = f"{words}\nthe task's own program failed: ask whoever wrote it"
    if found.stage is Stage.DEVICES:
        return replace(found, task_trouble=blamed)
    return replace(found, data_trouble=blamed)


def _last_words(err: bytes, code: int) -> str:
    """Return the error itself: the last line of a traceback."""
    lines = err.decode(errors="replace").strip().splitlines()
    return clean(lines[-1], WORDS_CHARS_MAX) if lines else f"it ended with code {code}"
