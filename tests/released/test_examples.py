"""The examples of e70bf9e1 run unchanged. The archive is `git archive e70bf9e1 examples`."""

import gc
import json
import multiprocessing
import os
import re
import runpy
import shutil
import subprocess
import sys
from importlib import import_module
from types import SimpleNamespace

import pytest

from lab.daemon.helpers import MARK
from lab.own_files import write_resnet
from p2ptrain.trainer.libraries import require
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.released import samples
from tests.released.archives import HERE
from tests.systems import only_linux_has

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other
forks = only_linux_has("a safe `fork`, by which these processes start")


@pytest.fixture
def examples(tmp_path, monkeypatch):
    shutil.unpack_archive(HERE / "e70bf9e1-examples.tar.xz", tmp_path, filter="data")
    monkeypatch.chdir(tmp_path / "examples")
    for name in ("LAN", "MAP_PORT"):
        monkeypatch.setenv(f"P2PTRAIN_NETWORK_{name}", "false")
    return tmp_path / "examples"


def python(*words):
    done = subprocess.run([sys.executable, *words], capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run_alone(home, name, *words):
    """Run an example in a fork, which saves importing its libraries. Return what `evaluate` says then."""

    def main():
        gc.freeze()  # the libraries collect garbage, which would copy all the inherited memory
        os.environ |= {"P2PTRAIN_HOME": str(home.home), MARK: str(home.home)}
        sys.argv = [name, *words]
        names = runpy.run_path(name, run_name="__main__")
        if "swarm" in names:  # a fork calls no `atexit`
            names["swarm"].close()

    process = multiprocessing.get_context("fork").Process(target=main, daemon=True)
    process.start()
    process.join(180)
    assert process.exitcode == 0
    return home.call("evaluate", "--json").json


def test_its_task_trains_under_its_strategy(examples):
    words = "own_task:task --strategy own_strategy:Strategy --peers 2 --steps 300 --seed 1 --no-alone --json"
    notes = json.loads(python("-m", "p2ptrain", "simulate", *words.split()))["notes"]
    assert notes["averaged"] > 0
    assert notes["finished"] == 2


def test_its_task_trains_as_a_program(examples):
    assert "accuracy" in python("own_task.py")


@forks
def test_its_loop_trains_with_a_partner(examples, capfd):
    """The partner that the script starts is a fork, which saves importing torch and its compiler."""
    main = runpy.run_path("own_loop.py")["main"]
    import_module("torch._dynamo")
    context = multiprocessing.get_context("fork")
    invites = context.SimpleQueue()
    partner = context.Process(target=lambda: main(invites.get(), examples / "partner"), daemon=True)
    partner.start()
    main.__globals__["subprocess"] = SimpleNamespace(
        Popen=lambda words: invites.put(words[-1]) or SimpleNamespace(wait=partner.join)
    )
    main(home=examples / "founder")
    assert capfd.readouterr().out.count("agreed True") == 2


@forks
def test_its_gpt_trains(examples, home):
    samples.story(examples / "my.txt", 0)
    scores = run_alone(home, "nano_gpt.py", "my.txt", "--steps=30", "--width=16")
    assert scores["step"] == 30
    assert scores["loss"] < 5.0  # guessing a byte costs 5.5


@forks
def test_its_trainer_tunes_an_adapter(examples, home):
    require("peft"), require("datasets"), require("transformers").Trainer  # imported before the fork
    samples.story(examples / "my.txt", 0)
    samples.language_base(examples / "base")
    scores = run_alone(home, "trainer_lora.py", "my.txt", "--model=base", "--steps=20", "--context=16")
    assert scores["step"] == 20
    assert home.call("export", "--as=peft", "-o", "adapter").code == 0
    assert (examples / "adapter" / "adapter_model.safetensors").exists()


@forks
def test_its_lightning_module_trains(examples, home):
    require("lightning")
    samples.pictures(examples / "photos", 0)
    model = f"--model=local-dir:{write_resnet(examples / 'resnet')}"
    assert run_alone(home, "lightning_timm.py", "photos", model, "--steps=6", "--size=32")["step"] == 6


@pytest.mark.thorough
def test_its_two_friends_end_with_a_model_of_all_ten_digits(examples):
    out = python("two_friends.py")
    recalls = [float(one) for one in re.findall(r"^[a-z]+ +([\d.]+) % +[\d.]+ %", out, re.M)]
    assert len(recalls) == 10, out
    assert min(sum(recalls[:5]), sum(recalls[5:])) / 5 > 50, out
