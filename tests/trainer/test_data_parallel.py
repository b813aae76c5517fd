"""Several devices train like one. Two CPU processes stand in for GPUs."""

import signal
import subprocess
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import psutil
import pytest
import torch

from lab.daemon.helpers import until
from lab.trainer.helpers import InspectedEngine, start_module
from p2ptrain.protocol.effects import Adopt, Combine, Evaluate, OptimizerState, Publish, Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.inputs import Trained
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.device import choose_all
from p2ptrain.trainer.diloco.fragments import Fragments
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.training import data_parallel
from p2ptrain.trainer.weights.blobs import MemoryBlobs

TOGETHER = "cpu,cpu"
NO_DROPOUT = {"dropout": 0.0}


@pytest.fixture
def helpers(monkeypatch):
    """Fork the helper processes, and collect them."""
    started = []

    def start(command, **_):
        started.append(start_module(command[-1]))
        return started[-1]

    fake = SimpleNamespace(**vars(subprocess) | {"Popen": start})
    monkeypatch.setattr(data_parallel, "subprocess", fake)
    yield started
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def build():
    engines = []

    def make(device, **setup):
        engine = InspectedEngine(
            messages.Setup(
                **{"task": "digits", "task_config": NO_DROPOUT, "device": device, "threads": 1, **setup}
            ),
            MemoryBlobs(),
        )
        engines.append(engine)
        return engine

    yield make
    for engine in engines:
        if isinstance(engine.trainer.group, data_parallel.PrimaryReplica):
            engine.trainer.group.close()


def losses(engine, steps):
    """Train, occasionally changing the weights as a strategy would."""
    found = []
    for step in range(steps):
        found.append(engine.perform(Train(1, step // 10, batch={23: 1, 24: 150}.get(step, 0))).loss)
        if step == 20:
            blob = engine.perform(Publish("p")).blob
        if step == 30:
            engine.perform(Adopt("a", blob, OptimizerState.RESET, 0.5))
        if step == 35:
            engine.perform(Evaluate("e", (OWN, blob)))
        if step == 40:
            engine.perform(Combine("c", OWN, ((0.5, OWN), (0.5, blob))))
    return found


def test_two_devices_match_one_and_survive_a_killed_helper(build, helpers):
    drawn = {"parts": 3, "formation": "hybrid"}
    alone, together = build("cpu", **drawn), build(TOGETHER, **drawn)
    assert together.notices == ["together with cpu"]
    assert losses(together, 50) == pytest.approx(losses(alone, 50), abs=1e-5)
    (helper,) = helpers
    helper.kill()
    helper.wait()
    assert losses(together, 5) == pytest.approx(losses(alone, 5), abs=1e-5)
    (notice,) = together.notices[1:]
    assert notice.endswith("-9")
    torch.testing.assert_close(together.trainer.vector.flat, alone.trainer.vector.flat, rtol=0, atol=1e-4)


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="this system cannot stop a process")
def test_an_unresponsive_helper_is_dropped(build, helpers, monkeypatch):
    monkeypatch.setattr(data_parallel, "STEP_TIMEOUT_S", 4.0)  # it also limits the start
    together = build(TOGETHER, task_config={"batch_size": 1})
    together.perform(Train(3))  # the helper's share is empty
    (helper,) = helpers
    monkeypatch.setattr(data_parallel, "EXIT_TIMEOUT_S", 0.05)
    helper.send_signal(signal.SIGSTOP)
    assert together.perform(Train(3)).step == 6
    assert "alone" in together.notices[-1]
    assert helper.poll() is not None


def test_without_helpers_one_trains_alone(build, monkeypatch):
    monkeypatch.setattr(data_parallel.sys, "executable", "false")
    one = build(TOGETHER)
    assert one.perform(Train(3)).step == 3
    (notice,) = one.notices
    assert "did not start" in notice


def test_no_helper_outlives_the_trainer(tmp_path):
    folders = {"blob_folder": str(tmp_path / "b"), "checkpoint_folder": str(tmp_path / "c")}
    setup = messages.Setup(task="digits", device=TOGETHER, threads=1, precision="f32", **folders)
    with start_module("p2ptrain.trainer.process.worker") as worker:
        try:
            worker.stdin.write(messages.frame(setup) + messages.frame(Train(3)))
            worker.stdin.flush()
            while not isinstance(messages.decode_reply(messages.read_body(worker.stdout)), Trained):
                pass
            (helper,) = psutil.Process(worker.pid).children()
        finally:
            worker.kill()
    with suppress(psutil.NoSuchProcess):
        until(lambda: helper.status() == psutil.STATUS_ZOMBIE, "the helper keeps running")


@pytest.mark.parametrize("names", ["cpu,mps", "cuda:0,cpu", "cpu,", ",", "cuda:all"])
def test_devices_that_cannot_train_together(names):
    if names == "cuda:all" and torch.cuda.is_available():
        pytest.skip("there are GPUs here")
    with pytest.raises(ConfigError):
        choose_all(names)


def test_one_name_is_one_device():
    assert choose_all("cpu") == [torch.device("cpu")]
    assert choose_all("cpu, cpu") == [torch.device("cpu")] * 2


def test_broadcast_tensors_are_contiguous(tmp_path):
    transposed = torch.arange(12).view(3, 4).t()
    member = data_parallel.Replica(0, 1, torch.device("cpu"), "gloo", str(tmp_path / "meeting"))
    try:
        assert member.broadcast(transposed).is_contiguous()
    finally:
        torch.distributed.destroy_process_group()


def test_a_moved_fragment_goes_alone_to_the_second_device(build, helpers, monkeypatch):
    alone, together, sent = build("cpu"), build(TOGETHER), []
    for engine in (alone, together):
        engine.perform(Train(2))
        local = engine.shared._local
        fragments = Fragments(local.values, 8)
        local.write(fragments, 7, np.full(fragments.size(7), 0.1, "f4"), adds=True)
    group = together.trainer.group
    monkeypatch.setattr(
        group, "broadcast", lambda one, real=group.broadcast: sent.append(one.numel()) or real(one)
    )
    assert together.perform(Train(3)).loss == pytest.approx(alone.perform(Train(3)).loss, rel=1e-4)
    assert (group.size, sum(sent)) == (2, fragments.size(7))
