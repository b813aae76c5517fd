"""What `start` and the plan say about an idle card, sleep and the disk."""

import os
import re
import subprocess
import sys
from functools import partial

import pytest
import torch
from msgspec.structs import replace

from lab.own_files import own_cache, write_story  # noqa: F401
from p2ptrain.daemon.doctor import gpu
from p2ptrain.home.home import Home
from p2ptrain.operations.plans import idle_gpu
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.system.installation import Environment
from tests.daemon import nvidia_smi
from tests.daemon.findings import CUDA, WITHOUT
from tests.systems import windows_lacks

plays_driver = windows_lacks("shell scripts, of which one plays nvidia-smi")


@pytest.fixture
def founding(tmp_path, monkeypatch):
    monkeypatch.setattr("p2ptrain.planning.trial.TUNED_MAX_S", 0.0)
    return "swarm", "create", "--task=text", "--plan", "--data", write_story(tmp_path / "a.txt", lines=20_000)


@plays_driver
def test_no_swarm_is_planned_for_the_cpu_beside_an_idle_card(home, founding, monkeypatch, capsys, tmp_path):
    nvidia_smi.install(monkeypatch, tmp_path, "616.92", "8.9")
    nvidia_smi.torch_finds(monkeypatch, WITHOUT)
    monkeypatch.setattr("p2ptrain.trainer.device.gpus", list)
    refused = home.call(*founding, "--device=auto")
    assert (refused.code, home.call("swarm", "list", "--json").json["swarms"]) == (2, [])
    assert re.search("NVIDIA GPU.*\n.*--device cpu", refused.err)
    assert home.call(*founding, "--device=cpu").code == 0
    monkeypatch.setattr(gpu, "is_left_idle", lambda _: False)
    idle_gpu.offer_new_plan(home.folder)
    assert "for a new plan" in capsys.readouterr().err


@plays_driver
@pytest.mark.parametrize("words", [(), ("-d",), ("--task=digits", "--steps=5")])
def test_start_stops_beside_an_idle_card_and_changes_nothing(home, monkeypatch, tmp_path, words):
    nvidia_smi.install(monkeypatch, tmp_path, "616.92", "8.9")
    nvidia_smi.torch_finds(monkeypatch, WITHOUT)
    refused = home.call("start", "--device=auto", *words)
    assert (refused.code, home.call("swarm", "list", "--json").json["swarms"]) == (2, [])
    assert re.search("NVIDIA GPU.*\n.*install.*--device cpu.*training.device cpu", refused.err)


@plays_driver
def test_start_goes_on_if_the_card_works_is_too_old_or_is_not_wanted(monkeypatch, tmp_path):
    home = Home(tmp_path)
    nvidia_smi.install(monkeypatch, tmp_path, "616.92", "8.9")
    nvidia_smi.torch_finds(monkeypatch, replace(CUDA, chosen="RTX 4060, 8 GiB"))
    idle_gpu.require_gpu(home)
    nvidia_smi.torch_finds(monkeypatch, CUDA)
    with pytest.raises(ConfigError, match="NVIDIA GPU"):
        idle_gpu.require_gpu(home)
    idle_gpu.require_gpu(home, "cpu")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    idle_gpu.require_gpu(home)
    nvidia_smi.install(monkeypatch, tmp_path, "470.256.02", "3.5")
    monkeypatch.setattr(gpu, "find_cards", partial(gpu.find_cards, tmp_path / "pci"))
    idle_gpu.require_gpu(home)


@plays_driver
@pytest.mark.skipif(torch.cuda.is_available() or torch.mps.is_available(), reason="torch has a GPU")
@pytest.mark.usefixtures("forked_trainers", "slow_steps")
def test_a_service_trains_beside_an_idle_card_and_says_so(home, monkeypatch, tmp_path):
    nvidia_smi.install(monkeypatch, tmp_path, "616.92", "8.9")
    home.found("--steps=100000")
    home.start("start", "--device=auto", "--started-by=systemd")
    home.until(lambda status: status.node.step, "it does not train")
    assert re.search("NVIDIA GPU.*training.device cpu", " ".join(home.call("status").out.split()))


@plays_driver
@pytest.mark.parametrize(
    ("installer", "capability", "remedy"),
    [
        ("pipx", "8.6", "pipx runpip p2ptrain install .*/cu132"),
        ("pipx", "6.1", "pipx runpip p2ptrain install .*/cu126"),
        ("uv tool", "8.6", "uv tool install .*--torch-backend auto"),
        ("uv tool", "6.1", "uv tool install .*--torch-backend cu126"),
    ],
)
def test_the_remedy_fits_the_installer_and_the_card(monkeypatch, tmp_path, installer, capability, remedy):
    nvidia_smi.install(monkeypatch, tmp_path, "580.65", capability)
    monkeypatch.setattr(gpu, "environment", lambda: Environment(installer, "python", place="clone"))
    assert re.search(remedy, gpu.reinstall())


def test_the_plan_states_what_is_written_in_a_day(home):
    words = "advise", "text", "-v", "--gpu=RTX 3060"
    assert 50e9 < home.call(*words, "--json").json["plan"]["written_per_day"] < 100e9
    assert re.search(r"writes about [\d.]+ GB a day", home.call(*words).out)


@pytest.mark.usefixtures("forked_trainers", "slow_steps")
def test_a_planned_run_keeps_the_computer_awake_until_it_is_told_not_to(home):
    def asks_to_stay_awake(status):
        return any(rule.reason == "awake" for rule in status.manners.rules)

    home.found("--steps=100000")
    home.trains()
    assert "when.keep_awake false" in (home.home / "start.log").read_text("utf-8")
    home.until(asks_to_stay_awake, "it may sleep")
    assert home.call("config", "set", "when.keep_awake", "false").code == 0
    home.until(lambda status: not asks_to_stay_awake(status), "it stays awake")


@pytest.fixture
def small_disk(tmp_path):
    (folder := tmp_path / "small").mkdir()
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("needs Linux and root, to mount a small disk")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=40k", "tmpfs", folder], check=True)
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


@pytest.mark.parametrize("option", ["XDG_CACHE_HOME", "--home"])
def test_a_full_disk_is_named_by_its_folder_and_left_clean(home, founding, small_disk, monkeypatch, option):
    if option == "--home":
        home.home = small_disk
    else:
        monkeypatch.setenv(option, str(small_disk))
    error = home.call(*founding, "--share-data", "--yes").err
    assert re.search(f"disk is full \\({small_disk}.*\n.*another disk with {option}$", error), error
    assert sum(one.stat().st_size for one in small_disk.rglob("*") if one.is_file()) < 2000
