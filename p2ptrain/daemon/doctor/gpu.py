"""The GPU check: compares the hardware and its driver with what torch reports from a child process."""

import contextlib
import importlib.util
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from threading import Thread

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor.findings import failure, ok, warning
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.types import Seconds, clean
from p2ptrain.system import portable
from p2ptrain.system.installation import environment, shell_line
from p2ptrain.system.polling import POLL_INTERVAL_S
from p2ptrain.trainer.process.hardware import ProbeRequest, ProbeResult, ProbeStage

PCI = Path("/sys/bus/pci/devices")
KFD = Path("/dev/kfd")
"""Exists if an AMD driver supports compute."""

NVIDIA_SMI_S: Seconds = 3.0
"""It normally takes 0.1 s, but can hang on a broken driver."""

FREE_MIN = GIB
"""With less, even small models fail: CUDA itself uses half of this (guess)."""

TURING, MAXWELL = (7, 5), (5, 0)
"""The oldest compute capabilities that torch's builds for CUDA 13 and for CUDA 12.6 have kernels for."""

CUDA_12, CUDA_13, ROCM = "cu126", "cu130", "rocm7.2"
"""Builds on PyTorch's index."""

_WSL = Path("/usr/lib/wsl/lib/nvidia-smi")

PROBE_TIMEOUT_S: Seconds = 8.0
"""For the task's data, which may have to be downloaded. It counts from the probe's last answer."""

_TORCH_TIMEOUT_S: Seconds = 300.0
"""For torch, its devices and the task. Importing torch takes 1 to 3 s (measured), but the first time a virus
scanner may read its gigabytes."""

ERROR_CHARS_MAX = 300

_ASK_AGAIN = "try again when the computer is idle; if it recurs, restart the computer or update the driver"


class GraphicsCards(Struct, frozen=True):
    """The installed GPUs, regardless of what torch sees.

    Attributes:
        amd: whether there is an AMD GPU with a compute driver.
        driver: the NVIDIA driver's version, or empty if none responds.
        cuda: the newest CUDA version that the driver supports.
        is_old: whether the best GPU is older than Turing. Its driver may support a CUDA that it does not.
        is_silent: whether NVIDIA's driver is installed, but did not answer in time.
    """

    nvidia: bool = False
    amd: bool = False
    driver: str = ""
    cuda: str = ""
    is_old: bool = False
    is_silent: bool = False


def find_cards(pci: Path = PCI, kfd: Path = KFD) -> GraphicsCards:
    """Query the system and the NVIDIA driver, which takes 0.1 s."""
    answer = _ask_driver()
    driver, cuda = read_driver(answer or "")
    listed = (driver and _ask_driver("--query-gpu=compute_cap", "--format=csv,noheader")) or ""
    capabilities = [tuple(map(int, one)) for one in re.findall(r"^(\d+)\.(\d+)\s*$", listed, re.MULTILINE)]
    is_nvidia = bool(driver) or "0x10de" in _display_vendors(pci)
    is_old = max(capabilities, default=TURING) < TURING
    return GraphicsCards(is_nvidia, kfd.exists(), driver, cuda, is_old, is_silent=answer is None)


def is_left_idle(cards: GraphicsCards, torch: Path | None = None) -> bool:
    """Return whether there is an NVIDIA GPU that torch was built without support for.

    This does not import torch. `torch` is its folder, by default the installed one.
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
    """Parse the driver and CUDA versions from the output of `nvidia-smi`."""
    driver = re.search(r"Driver Version: *([\d.]+)", text)
    cuda = re.search(r"CUDA[A-Z ]* Version: *([\d.]+)", text)
    return driver[1] if driver else "", cuda[1] if cuda else ""


def gpu(cards: GraphicsCards, found: ProbeResult, wanted: str = "auto") -> Finding:
    """Check that training uses the best available device. `wanted` is the device setting."""
    if found.stage < ProbeStage.DEVICES:
        return _probe_failed(cards, found)
    if not found.chosen and not any(one.trouble for one in found.gpus):
        return failure(
            "gpu", found.trouble, "set `device` under [training] to an available device, or to auto"
        )
    kind = wanted.partition(":")[0]
    if kind == "cpu":
        return ok("gpu", f"not used: `device` is cpu; {found.chosen}")
    for one in found.gpus:
        if one.trouble:
            repair = _repair(cards, None if found.hip else one.capability)
            return failure("gpu", f"{one.name} does not work: {one.trouble}", repair)
    if len(found.gpus) > 1 and wanted == "auto":
        idle = " and ".join(one.name for one in found.gpus[1:])
        together = "if the GPUs are alike: `p2ptrain config set training.device cuda:all`"
        return warning("gpu", f"{_check_memory(found).seen}; {idle} is idle", together)
    if found.gpus:
        return _check_memory(found)
    return _unused(cards, found)


def _repair(cards: GraphicsCards, capability: tuple[int, int] | None) -> str:
    if capability is not None and capability < MAXWELL:
        return "no current torch supports this GPU: `p2ptrain config set training.device cpu`"
    if capability is not None and capability < TURING:  # `auto` goes by the driver, not by the GPU
        return reinstall(backend=CUDA_12)
    return f"{reinstall(cards=cards)}; if that does not help, update the driver"


def reinstall(python: str = sys.executable, backend: str = "auto", cards: GraphicsCards | None = None) -> str:
    """Say how the installer in use gets the torch build that suits `cards`, by default this computer's."""
    cards = cards or find_cards()
    if backend == "auto" and cards.is_old:
        backend = CUDA_12
    found, index = replace(environment(), python=re.sub(r"pythonw\.exe$", "python.exe", python)), backend
    if backend == "auto" and not (index := _build_for(cards)):
        backend = index = found.backend  # while a driver is broken, `auto` would choose the CPU
    first = " (stop p2ptrain first)" if sys.platform == "win32" else ""  # files in use cannot be replaced
    return f"`{shell_line(found.replace_torch(backend, index))}` installs the right torch{first}"


def _build_for(cards: GraphicsCards) -> str:
    """Choose as uv's `auto` does, for installers that cannot; empty without a working driver."""
    if cards.driver:
        return CUDA_13 if _major(cards.cuda) >= 13 else CUDA_12
    return ROCM if cards.amd and not cards.nvidia else ""


def _probe_failed(cards: GraphicsCards, found: ProbeResult) -> Finding:
    if found.trouble:
        return failure("gpu", f"torch does not run: {found.trouble}", reinstall(cards=cards))
    what = "torch" if found.stage is ProbeStage.BEGUN else "the GPU's driver"
    return failure("gpu", f"not checked: {what} did not answer in time", _ASK_AGAIN)


def _check_memory(found: ProbeResult) -> Finding:
    one = found.gpus[0]
    if not one.total_bytes:
        return ok("gpu", found.chosen)
    best = max(found.gpus, key=lambda gpu: gpu.free_bytes)
    seen = f"{found.chosen}; {best.free_bytes / GIB:.1f} GiB free"
    if best.free_bytes < FREE_MIN:
        return warning("gpu", seen, "close other programs that use it; `nvidia-smi` or `rocm-smi` lists them")
    return ok("gpu", seen)


def _unused(cards: GraphicsCards, found: ProbeResult) -> Finding:
    """Explain why training runs on the CPU."""
    seen = f"training on the {found.chosen}"
    if cards.is_silent:
        return failure("gpu", f"not checked: NVIDIA's driver did not answer in time; {seen}", _ASK_AGAIN)
    if cards.nvidia and not cards.driver:
        return failure(
            "gpu", f"an NVIDIA GPU without its driver; {seen}", "install NVIDIA's driver, and restart"
        )
    if cards.nvidia and not found.cuda:
        return failure(
            "gpu", f"an NVIDIA GPU, but this torch is for CPUs only; {seen}", reinstall(cards=cards)
        )
    if cards.nvidia and _major(cards.cuda) < _major(found.cuda):
        old = f"NVIDIA driver {cards.driver} supports CUDA {cards.cuda}, but torch needs {found.cuda}; {seen}"
        return failure("gpu", old, f"update the driver; or {reinstall(cards=cards)}")
    if cards.nvidia:
        why = found.trouble or "torch sees no GPU"
        return failure(
            "gpu",
            f"the NVIDIA GPU cannot be used: {why}; {seen}",
            "restart the computer, then check `nvidia-smi`",
        )
    if cards.amd and not found.hip:
        repair = f"if ROCm supports this GPU: {reinstall(cards=cards)}"
        return warning("gpu", f"an AMD GPU, but this torch lacks ROCm; {seen}", repair)
    return ok("gpu", f"none found; {seen}")


def _major(version: str) -> int:
    head = version.partition(".")[0]
    return int(head) if head.isdecimal() else 0


def _ask_driver(*options: str) -> str | None:
    """Return what `nvidia-smi` prints: nothing if it cannot be run, and None if it hangs."""
    program = shutil.which("nvidia-smi") or (str(_WSL) if _WSL.exists() else "")
    if not program:
        return ""
    try:
        done = subprocess.run(
            [program, *options],
            capture_output=True,
            text=True,
            timeout=NVIDIA_SMI_S,
            errors="replace",
            creationflags=portable.NO_WINDOW,
        )
    except subprocess.TimeoutExpired:
        return None
    except OSError:
        return ""
    return done.stdout


def _display_vendors(pci: Path) -> set[str]:
    """Return the PCI vendor ids of display and 3D controllers, from sysfs."""
    found = set()
    for device in pci.glob("*"):
        try:
            if (device / "class").read_text().startswith("0x03"):
                found.add((device / "vendor").read_text().strip())
        except OSError:
            continue
    return found


class TorchProbe:
    """A running child process that inspects torch, the devices, the task and its data.

    It waits for all but the data. `timeout_s` sets one limit for everything instead.
    """

    def __init__(
        self,
        wanted: ProbeRequest,
        command: tuple[str, ...] = (sys.executable, "-m", "p2ptrain.trainer.process.probe"),
        timeout_s: Seconds | None = None,
    ) -> None:
        self._has_one_limit = bool(timeout_s)
        self._deadline = time.monotonic() + (timeout_s or _TORCH_TIMEOUT_S)
        self._found = ProbeResult()
        self._errors = b""
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # its error output gives the reason
            self._process.stdin.write(msgspec.json.encode(wanted))
            self._process.stdin.close()
        self._process.stdin = None
        self._readers = [Thread(target=one, daemon=True) for one in (self._read_results, self._read_errors)]
        for reader in self._readers:
            reader.start()

    def finish(self) -> ProbeResult:
        """Wait for the result. If the probe crashes or times out, return what it found so far."""
        try:
            while (code := self._process.poll()) is None and time.monotonic() < self._deadline:
                time.sleep(POLL_INTERVAL_S)
        finally:
            self._process.kill()
            self._process.wait()
        for reader in self._readers:
            reader.join(PROBE_TIMEOUT_S)  # a child of the probe may hold its pipes
        return _with_error(self._found, _last_line(self._errors, code)) if code else self._found

    def _read_results(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with contextlib.suppress(ValueError):  # something printed while Python started
                    self._found = msgspec.json.decode(line, type=ProbeResult)
                if self._found.stage >= ProbeStage.TASK and not self._has_one_limit:
                    self._deadline = time.monotonic() + PROBE_TIMEOUT_S

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as errors:
            self._errors = errors.read()


def _with_error(found: ProbeResult, message: str) -> ProbeResult:
    """Attribute an error to the first stage that did not finish."""
    if found.stage < ProbeStage.DEVICES:
        return replace(found, trouble=message)
    error = f"{message}\nthe task's own code failed: contact its author"
    if found.stage is ProbeStage.DEVICES:
        return replace(found, task_error=error)
    return replace(found, data_error=error)


def _last_line(err: bytes, code: int) -> str:
    lines = err.decode(errors="replace").strip().splitlines()
    return clean(lines[-1], ERROR_CHARS_MAX) if lines else f"exited with code {code}"
