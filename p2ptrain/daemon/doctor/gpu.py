"""The GPU check: compares the hardware and its driver with what torch reports from a child process."""

import contextlib
import importlib.util
import os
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
from p2ptrain.trainer.process.hardware import ProbeRequest, ProbeResult, ProbeStep, torch_names

PCI = Path("/sys/bus/pci/devices")
KFD = Path("/dev/kfd")
"""Exists if an AMD driver supports compute."""

NVIDIA_SMI_S: Seconds = 3.0
"""It normally takes 0.1 s, but can hang on a broken driver."""

FREE_MIN = GIB
"""With less, even small models fail: CUDA itself uses half of this (guess)."""

TURING, MAXWELL = (7, 5), (5, 0)
"""The oldest compute capabilities that torch's builds for CUDA 13 and for CUDA 12.6 have kernels for."""

BLACKWELL = (10, 0)
"""The build for CUDA 12.6 has no kernels from here on (`PYTORCH_RELEASES_CODE_CC` in torch.cuda)."""

MAXWELL_PCI_ID = 0x1340
"""NVIDIA's device ids rise with the generations. This is the first of Maxwell."""

FIRST_DRIVERS = {13: 580, 12: 525, 11: 450}
"""The driver that each major version of CUDA needs, whatever its minor one (CUDA's release notes)."""

CUDA_12, CUDA_13, ROCM = "cu126", "cu132", "rocm7.2"
"""Builds on PyTorch's index."""

WITHDRAWN = "cu130"
"""This build ends at torch 2.14, because its compiler can miscompile kernels without an error."""

_WSL = Path("/usr/lib/wsl/lib/nvidia-smi")

PROBE_TIMEOUT_S: Seconds = 8.0
"""For the task's data, which may have to be downloaded. It counts from the probe's last answer."""

_TORCH_TIMEOUT_S: Seconds = 300.0
"""For torch, its devices and the task. Importing torch takes 1 to 3 s (measured), but the first time a virus
scanner may read its gigabytes."""

ERROR_CHARS_MAX = 300

CHOOSE_CPU = "`p2ptrain config set training.device cpu`"

_ASK_AGAIN = "try again when the computer is idle; if it recurs, restart the computer or update the driver"


class GraphicsCards(Struct, frozen=True):
    """The installed GPUs, regardless of what torch sees.

    Attributes:
        amd: whether there is an AMD GPU with a compute driver.
        driver: the NVIDIA driver's version, or empty if none responds.
        cuda: the newest major version of CUDA that the driver is known to support.
        capability: that of the best GPU, if the driver tells it. It can rule out that CUDA.
        is_obsolete: whether no current torch supports the NVIDIA GPU.
        is_silent: whether NVIDIA's driver is installed, but did not answer in time.
    """

    nvidia: bool = False
    amd: bool = False
    driver: str = ""
    cuda: str = ""
    capability: tuple[int, int] | None = None
    is_obsolete: bool = False
    is_silent: bool = False


def find_cards(pci: Path = PCI, kfd: Path = KFD) -> GraphicsCards:
    """Query the system and the NVIDIA driver, which takes 0.1 s."""
    versions = _ask_driver("driver_version")
    driver = versions[0] if versions else ""
    cuda = next((str(major) for major, first in FIRST_DRIVERS.items() if _major(driver) >= first), "")
    listed = (driver and _ask_driver("compute_cap")) or ()  # drivers for CUDA 11.4 refuse this field
    capability = max(((_major(one), _major(one.partition(".")[2])) for one in listed), default=None)
    ids = _nvidia_ids(pci)
    if capability:
        is_obsolete = capability < MAXWELL
    else:  # Kepler's drivers end with CUDA 11
        is_obsolete = max(ids) < MAXWELL_PCI_ID if ids else bool(driver) and _major(cuda) < 12
    is_nvidia = bool(driver or ids)
    return GraphicsCards(is_nvidia, kfd.exists(), driver, cuda, capability, is_obsolete, versions is None)


def card_for(device: str) -> GraphicsCards | None:
    """Return the cards if the setting `device` is `auto`, and should lead to a supported NVIDIA GPU."""
    is_hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")  # CUDA's own way to choose the CPU
    if is_hidden or torch_names(device) != "auto":
        return None
    cards = find_cards()
    return cards if (cards.nvidia or cards.is_silent) and not cards.is_obsolete else None


def idle_warning(device: str) -> str:
    """Return what to tell the user of a trainer that has taken the CPU, if a GPU was to be expected."""
    cards = card_for(device)
    if cards is None:
        return ""
    is_build = cards.driver and is_left_idle(cards)
    repair = reinstall(cards=cards) if is_build else "run `p2ptrain doctor`, then restart p2ptrain"
    return f"training on the CPU, since torch cannot use the NVIDIA GPU; {repair}; or choose {CHOOSE_CPU}"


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


def gpu(cards: GraphicsCards, found: ProbeResult, wanted: str = "auto") -> Finding:
    """Check that training uses the best available device. `wanted` is the device setting."""
    if found.stage < ProbeStep.DEVICES:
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
            repair = _repair(replace(cards, capability=one.capability or cards.capability), found)
            return failure("gpu", f"{one.name} does not work: {one.trouble}", repair)
    if len(found.gpus) > 1 and wanted == "auto":
        idle = " and ".join(one.name for one in found.gpus[1:])
        together = "if the GPUs are alike: `p2ptrain config set training.device cuda:all`"
        return warning("gpu", f"{_check_memory(found).seen}; {idle} is idle", together)
    if found.gpus:
        return _check_memory(found)
    return _unused(cards, found)


def _repair(cards: GraphicsCards, found: ProbeResult) -> str:
    """Say what to do about a GPU that torch sees and cannot use. Never name the build that has failed."""
    if found.hip:
        if not ROCM.endswith(".".join(found.hip.split(".")[:2])):
            return reinstall(backend=ROCM, cards=cards)
        return f"if ROCm does not list this GPU, try the variable HSA_OVERRIDE_GFX_VERSION, or {CHOOSE_CPU}"
    if cards.capability and cards.capability < MAXWELL:
        return f"no current torch supports this GPU: {CHOOSE_CPU}"
    build = _build_for(cards)
    if _is_build(found, build) or not build or not found.cuda:
        return "update the driver, and restart the computer; a very new GPU may need a newer torch"
    return reinstall(backend=build, cards=cards)  # `auto` may have chosen the one that fails


def reinstall(python: str = sys.executable, backend: str = "auto", cards: GraphicsCards | None = None) -> str:
    """Say how the installer in use gets the torch build that suits `cards`, by default this computer's."""
    cards = cards or find_cards()
    found = replace(environment(), python=re.sub(r"pythonw\.exe$", "python.exe", python))
    installed = CUDA_13 if found.backend == WITHDRAWN else found.backend
    index = (_build_for(cards) or installed) if backend == "auto" else backend
    # uv's `auto` goes by NVIDIA's driver and not by the GPU, and finds AMD's only through ROCm's own tools.
    if not cards.driver or _is_before_turing(cards):
        backend = index
    first = " (stop p2ptrain first)" if sys.platform == "win32" else ""  # files in use cannot be replaced
    command = f"`{shell_line(found.replace_torch(backend, index))}` installs the right torch{first}"
    update = _driver_update(cards)
    return f"{update}; then {command}" if update else command


def _is_before_turing(cards: GraphicsCards) -> bool:
    return (cards.capability or TURING) < TURING


def _driver_update(cards: GraphicsCards) -> str:
    """Ask for a newer driver, if no build of torch works with both this one and the GPU."""
    needed = 13 if (cards.capability or TURING) >= BLACKWELL else 12
    is_too_old = cards.driver and _major(cards.driver) < FIRST_DRIVERS[needed]
    return f"update the driver to version {FIRST_DRIVERS[13]} or newer" if is_too_old else ""


def _build_for(cards: GraphicsCards) -> str:
    """Return the build to install after any `_driver_update`; empty without a working driver."""
    if _is_before_turing(cards):
        return CUDA_12
    if cards.driver:
        return CUDA_13 if _major(cards.cuda) >= 13 or _driver_update(cards) else CUDA_12
    return ROCM if cards.amd and not cards.nvidia else ""


def _is_build(found: ProbeResult, build: str) -> bool:
    """Return whether torch is that build, or one with the same kernels."""
    return found.cuda == "12.6" if build == CUDA_12 else _major(found.cuda) >= 13


def _for_old_driver(cards: GraphicsCards, found: ProbeResult) -> str:
    update = _driver_update(cards)
    if _is_build(found, _build_for(cards)):
        return update or "update the driver"
    needs_build = update or _is_before_turing(cards)
    return f"{'' if needs_build else 'update the driver; or '}{reinstall(cards=cards)}"


def _probe_failed(cards: GraphicsCards, found: ProbeResult) -> Finding:
    if found.trouble:
        repair = reinstall(cards=replace(cards, amd=False))  # most are built in, and do without ROCm
        return failure("gpu", f"torch does not run: {found.trouble}", repair)
    what = "torch" if found.stage is ProbeStep.BEGUN else "the GPU's driver"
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
    if cards.is_obsolete:
        return ok("gpu", f"the NVIDIA GPU is too old for any current torch; {seen}")
    if cards.nvidia and not cards.driver:
        repair = "install NVIDIA's driver, and restart; after an update, the restart is enough"
        return failure("gpu", f"an NVIDIA GPU without its driver; {seen}", repair)
    if cards.nvidia and not found.cuda:
        return failure(
            "gpu", f"an NVIDIA GPU, but this torch is for CPUs only; {seen}", reinstall(cards=cards)
        )
    if cards.nvidia and _major(cards.cuda) < _major(found.cuda):
        old = f"NVIDIA driver {cards.driver} is too old for this torch's CUDA {found.cuda}; {seen}"
        return failure("gpu", old, _for_old_driver(cards, found))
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


def _ask_driver(field: str) -> list[str] | None:
    """Return a version number of each GPU: none if `nvidia-smi` fails, and None if it hangs.

    Only its queries have a stable format. Unlike a call of NVML, a program that hangs can be ended.
    """
    program = shutil.which("nvidia-smi") or (str(_WSL) if _WSL.exists() else "")
    if not program:
        return []
    try:
        done = subprocess.run(
            [program, f"--query-gpu={field}", "--format=csv,noheader"],
            capture_output=True,
            text=True,
            timeout=NVIDIA_SMI_S,
            errors="replace",
            creationflags=portable.NO_WINDOW,
        )
    except subprocess.TimeoutExpired:
        return None
    except OSError:
        return []
    return re.findall(r"^ *(\d+(?:\.\d+)+) *$", done.stdout, re.MULTILINE)


def _nvidia_ids(pci: Path) -> list[int]:
    """Return the PCI device ids of NVIDIA's display and 3D controllers, from sysfs."""
    found = []
    for device in pci.glob("*"):
        with contextlib.suppress(OSError, ValueError):
            kind, vendor = (int((device / name).read_text(), 16) for name in ("class", "vendor"))
            if kind >> 16 == 0x03 and vendor == 0x10DE:
                found.append(int((device / "device").read_text(), 16))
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
                if self._found.stage >= ProbeStep.TASK and not self._has_one_limit:
                    self._deadline = time.monotonic() + PROBE_TIMEOUT_S

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as errors:
            self._errors = errors.read()


def _with_error(found: ProbeResult, message: str) -> ProbeResult:
    """Attribute an error to the first stage that did not finish."""
    if found.stage < ProbeStep.DEVICES:
        return replace(found, trouble=message)
    error = f"{message}\nthe task's own code failed: contact its author"
    if found.stage is ProbeStep.DEVICES:
        return replace(found, task_error=error)
    return replace(found, data_error=error)


def _last_line(err: bytes, code: int) -> str:
    lines = err.decode(errors="replace").strip().splitlines()
    return clean(lines[-1], ERROR_CHARS_MAX) if lines else f"exited with code {code}"
