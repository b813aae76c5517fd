"""`p2ptrain doctor` says why a GPU is not used."""

import itertools
import os
import re
import sys
from pathlib import Path

import msgspec
import pytest

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor import computer
from p2ptrain.daemon.doctor import gpu as graphics
from p2ptrain.daemon.doctor.gpu import GraphicsCards
from p2ptrain.protocol.limits import GIB
from p2ptrain.system.installation import Environment
from p2ptrain.trainer.process.hardware import GpuInfo, ProbeResult, ProbeStep
from tests.daemon import nvidia_smi
from tests.daemon.findings import CPU, CUDA, WITHOUT, assert_problem
from tests.systems import only_linux_has, windows_lacks


@pytest.fixture(autouse=True)
def installed_by_pip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(graphics, "environment", lambda: Environment("pip", sys.executable))


@pytest.mark.parametrize(
    ("cards", "found", "state", "seen", "repair"),
    [
        (GraphicsCards(), WITHOUT, "ok", "none found", ""),
        (
            GraphicsCards(nvidia=True, driver="550.54", cuda="12.4"),
            WITHOUT,
            "failure",
            "for CPUs only",
            "whl/cu126 torch",
        ),
        (GraphicsCards(nvidia=True), CUDA, "failure", "without its driver", "install NVIDIA's driver"),
        (
            GraphicsCards(nvidia=True, driver="470.9", cuda="11.4"),
            CUDA,
            "failure",
            "470.9 is too old",
            "update the driver",
        ),
        (
            GraphicsCards(nvidia=True, driver="550.54", cuda="12.4"),
            CUDA,
            "failure",
            "cannot be used",
            "nvidia-smi",
        ),
        (GraphicsCards(amd=True), WITHOUT, "warning", "ROCm", "whl/rocm"),
        (GraphicsCards(amd=True), msgspec.structs.replace(WITHOUT, hip="6.4"), "ok", "none found", ""),
    ],
)
def test_a_card_that_torch_does_not_use_is_reported_with_the_command(
    cards: GraphicsCards, found: ProbeResult, state: str, seen: str, repair: str
) -> None:
    finding = graphics.gpu(cards, found)
    assert (finding.state, seen in finding.seen, repair in finding.repair) == (state, True, True)


def test_working_full_and_broken_gpus() -> None:
    def using(gpu: GpuInfo, wanted: str = "auto") -> Finding:
        found = msgspec.structs.replace(CUDA, gpus=(gpu,), chosen="RTX 3060, 12 GiB")
        return graphics.gpu(GraphicsCards(True, False, "550.54", "12.4"), found, wanted)

    assert "11.0 GiB free" in using(GpuInfo("RTX 3060", 12 * GIB, 11 * GIB)).seen
    assert_problem(using(GpuInfo("RTX 3060", 12 * GIB, GIB - 1)), "warning", "1.0 GiB free", "other programs")
    too_new = GpuInfo("RTX 9090", trouble="no kernel image is available for execution on the device")
    assert_problem(using(too_new), "failure", "no kernel image", "whl/cu126 torch")
    assert using(too_new, "cpu").state == "ok"
    missing = msgspec.structs.replace(CUDA, chosen="", trouble="the device `cuda:1` is not here")
    assert_problem(graphics.gpu(GraphicsCards(), missing, "cuda:1"), "failure", "cuda:1", "[training]")


def test_the_reinstall_command_names_the_interpreter_and_suits_the_driver() -> None:
    hint = graphics.reinstall("/y/python", cards=GraphicsCards(True, False, "590.1", "13.1"))
    assert "`/y/python -m pip install " in hint
    assert "whl/cu132 torch" in hint


def test_uv_chooses_the_build_only_while_the_driver_works(monkeypatch: pytest.MonkeyPatch) -> None:
    tool = Environment("uv tool", "", place="clone", versions={"torch": "2.13.0+cu130"})
    monkeypatch.setattr(graphics, "environment", lambda: tool)
    assert "--torch-backend auto" in graphics.reinstall(cards=GraphicsCards(True, False, "590.1", "13.1"))
    assert "--torch-backend cu132" in graphics.reinstall(cards=GraphicsCards(nvidia=True))


@windows_lacks("shell scripts, of which one plays nvidia-smi")
@pytest.mark.parametrize(
    ("driver", "capabilities", "cuda", "best", "is_supported"),
    [
        ("616.92", ["8.9"], "13", (8, 9), True),
        ("610.43.02", ["8.6", "12.0"], "13", (12, 0), True),
        ("550.54.15", ["5.2"], "12", (5, 2), True),
        ("535.1", ["[N/A]"], "12", None, True),
        ("470.256.02", ["3.5"], "11", None, False),
    ],
)
def test_every_driver_is_recognised(monkeypatch, tmp_path, driver, capabilities, cuda, best, is_supported):
    nvidia_smi.install(monkeypatch, tmp_path, driver, *capabilities)
    found = graphics.find_cards(tmp_path / "pci", tmp_path / "kfd")
    assert found == GraphicsCards(True, False, driver, cuda, best, is_obsolete=not is_supported)


@pytest.mark.parametrize(("device", "state"), [("0x128b", "ok"), ("0x1380", "failure")])  # GT 710, GTX 750 Ti
def test_a_driver_is_asked_for_only_if_torch_supports_the_card(monkeypatch, tmp_path, device, state):
    monkeypatch.setattr("shutil.which", lambda _: None)
    (card := tmp_path / "card").mkdir()
    for name, value in {"class": "0x030000", "vendor": "0x10de", "device": device}.items():
        (card / name).write_text(f"{value}\n")
    assert graphics.gpu(graphics.find_cards(tmp_path, tmp_path / "kfd"), CUDA).state == state


KERNELS = {
    "cu126": ((5, 0), (9, 9)),
    "cu128": ((7, 5), (12, 9)),
    "cu130": ((7, 5), (12, 9)),
    "cu132": ((7, 5), (12, 9)),
}
"""From `PYTORCH_RELEASES_CODE_CC` in torch/cuda/__init__.py."""


def probed(build: str, driver: int, capability: tuple[int, int]) -> ProbeResult:
    if build == "cpu":
        return WITHOUT
    found = ProbeResult(ProbeStep.DATA, f"2.14.1+{build}", f"{build[2:4]}.{build[4]}", chosen=CPU)
    if driver < (580 if build >= "cu130" else 525):
        return found
    works = KERNELS[build][0] <= capability <= KERNELS[build][1]
    card = GpuInfo("GeForce", trouble="" if works else "no kernel image", capability=capability)
    return msgspec.structs.replace(found, gpus=(card,), chosen="GeForce" if works else CPU)


@pytest.mark.parametrize("installer", ["uv tool", "pip"])
def test_following_the_advice_once_makes_any_supported_card_work(monkeypatch, installer):
    """uv's `auto` goes by the driver alone (astral-sh/uv, crates/uv-torch/src/accelerator.rs)."""
    computers = itertools.product(["cpu", *KERNELS], [516, 552, 576, 581, 616], [(6, 1), (8, 6), (12, 0)])
    for build, driver, capability in computers:
        installed = Environment(installer, "python", place="clone", versions={"torch": f"2.14.1+{build}"})
        monkeypatch.setattr(graphics, "environment", lambda installed=installed: installed)
        cuda = "13" if driver >= 580 else "12" if driver >= 525 else "11"
        cards = GraphicsCards(True, False, f"{driver}.1", cuda, capability)
        repair = graphics.gpu(cards, probed(build, driver, capability)).repair
        first = repair.partition("; or ")[0]
        driver = 616 if "update the driver" in first else driver
        if named := re.search(r"(?:--torch-backend |whl/)(\w+)", first):
            chosen = named[1].replace("auto", "cu132" if driver >= 580 else "cu126")
            assert chosen != build, repair
            build = chosen
        assert probed(build, driver, capability).chosen == "GeForce", (cards, installed, repair)


def test_a_build_that_fails_is_not_prescribed_again(monkeypatch):
    """Without ROCm's `rocm_agent_enumerator`, uv's `auto` takes the build for CPUs (as above)."""
    monkeypatch.setattr(graphics, "environment", lambda: Environment("uv tool", "python", place="clone"))
    amd, broken = GraphicsCards(amd=True), (GpuInfo("GPU", trouble="it fails", capability=(10, 3)),)
    assert "--torch-backend rocm" in graphics.gpu(amd, WITHOUT).repair
    rocm = msgspec.structs.replace(WITHOUT, hip="7.2.26015", gpus=broken)
    assert "install" not in graphics.gpu(amd, rocm).repair
    assert "--torch-backend rocm" in graphics.gpu(amd, msgspec.structs.replace(rocm, hip="6.4.1")).repair
    newest = msgspec.structs.replace(CUDA, cuda="13.2", gpus=broken)
    assert "install" not in graphics.gpu(GraphicsCards(True, False, "616.92", "13"), newest).repair


@only_linux_has("a Triton that needs the system's compiler")
def test_what_triton_compiles_with_is_checked(monkeypatch, tmp_path):
    """Source: `_find_compiler` and `_build` in triton/runtime/build.py."""
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("sysconfig.get_config_var", lambda _: str(tmp_path))
    assert_problem(*computer.compiler(), "warning", "a C compiler and Python's headers", "build-essential py")
    (tmp_path / "clang").touch(0o755)
    assert_problem(*computer.compiler(), "warning", "without Python's headers", "install python3.")
    (tmp_path / "Python.h").touch()
    assert computer.compiler() == ()


@pytest.mark.parametrize(
    ("built", "idle"),
    [("cuda: Optional[str] = None\nhip = None\n", True), ("cuda: Optional[str] = '13.0'\n", False)],
)
def test_a_card_that_torch_cannot_use_is_noticed_without_torch(
    built: str, idle: bool, tmp_path: Path
) -> None:
    (tmp_path / "version.py").write_text(built)
    assert graphics.is_left_idle(GraphicsCards(nvidia=True), tmp_path) is idle
    assert not graphics.is_left_idle(GraphicsCards(amd=True), tmp_path)


@windows_lacks("shell scripts, of which one plays nvidia-smi")
def test_gpus_are_found_even_if_the_driver_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(graphics, "NVIDIA_SMI_S", 0.3)
    program, card = tmp_path / "nvidia-smi", tmp_path / "pci" / "0000:01:00.0"
    card.mkdir(parents=True)
    (card / "class").write_text("0x030000\n")
    (card / "vendor").write_text("0x10de\n")
    (card / "device").write_text("0x2504\n")
    mismatch = "echo 'Failed to initialize NVML: Driver/library version mismatch'; exit 18"
    for script, driver in (("echo 1.2", "1.2"), (mismatch, ""), ("exec sleep 60", "")):
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        found = graphics.find_cards(tmp_path / "pci", tmp_path / "kfd")
        assert (found.nvidia, found.amd, found.driver) == (True, False, driver)
    (card / "class").write_text("0x020000\n")
    (tmp_path / "kfd").touch()
    assert graphics.find_cards(tmp_path / "pci", tmp_path / "kfd") == GraphicsCards(amd=True, is_silent=True)
