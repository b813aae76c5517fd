"""`p2ptrain doctor` says why a GPU is not used."""

import os
import sys
from pathlib import Path

import msgspec
import pytest

from p2ptrain.control.api import Finding
from p2ptrain.daemon.doctor import gpu as graphics
from p2ptrain.daemon.doctor.gpu import GraphicsCards
from p2ptrain.protocol.limits import GIB
from p2ptrain.system.installation import Environment
from p2ptrain.trainer.process.hardware import GpuInfo, ProbeResult
from tests.daemon.findings import CUDA, WITHOUT, assert_problem
from tests.systems import windows_lacks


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
            "CUDA 11.4",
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
    assert "whl/cu130 torch" in hint


def test_uv_chooses_the_build_only_while_the_driver_works(monkeypatch: pytest.MonkeyPatch) -> None:
    tool = Environment("uv tool", "", place="clone", versions={"torch": "2.13.0+cu130"})
    monkeypatch.setattr(graphics, "environment", lambda: tool)
    assert "--torch-backend auto" in graphics.reinstall(cards=GraphicsCards(True, False, "590.1", "13.1"))
    assert "--torch-backend cu130" in graphics.reinstall(cards=GraphicsCards(nvidia=True))


@pytest.mark.parametrize(
    ("text", "read"),
    [
        ("| NVIDIA-SMI 550.54.15   Driver Version: 550.54.15   CUDA Version: 12.4 |", ("550.54.15", "12.4")),
        ("| NVIDIA-SMI 590.1   Driver Version: 590.1   CUDA UMD Version: 13.1 |", ("590.1", "13.1")),
        ("NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver.", ("", "")),
    ],
)
def test_nvidia_smi_output_is_parsed(text: str, read: tuple[str, str]) -> None:
    assert graphics.read_driver(text) == read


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
    for script, driver in (("echo 'Driver Version: 1.2 CUDA Version: 3.4'", "1.2"), ("exec sleep 60", "")):
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
        found = graphics.find_cards(tmp_path / "pci", tmp_path / "kfd")
        assert (found.nvidia, found.amd, found.driver) == (True, False, driver)
    (card / "class").write_text("0x020000\n")
    (tmp_path / "kfd").touch()
    assert graphics.find_cards(tmp_path / "pci", tmp_path / "kfd") == GraphicsCards(amd=True, is_silent=True)
