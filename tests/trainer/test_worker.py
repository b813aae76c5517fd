"""The real process over real pipes."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import ANY

import pytest

from lab.daemon.helpers import until
from lab.trainer.helpers import InspectedEngine, start_module
from p2ptrain.protocol.effects import Checkpoint, Combine, Drop, Evaluate, Guide, Halt, Publish, Train
from p2ptrain.protocol.errors import LocalProtocolError
from p2ptrain.protocol.inputs import Combined, Evaluated, LearnFailed, Published, Saved, Trained, TrainerReady
from p2ptrain.protocol.types import OWN, Ref, Slot, hash_blob
from p2ptrain.trainer.process import messages
from p2ptrain.trainer.process.duty import SLICE_S, CpuMeter
from p2ptrain.trainer.process.worker import TICK_S, DutyCycle
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints

TASK = """
import os
import sys
from dataclasses import dataclass
import torch
from p2ptrain import Task
from p2ptrain.tasks import digits

@dataclass(frozen=True, kw_only=True)
class Config(digits.Config):
    fault: str = ""
    width: int = 8

steps = []

def loss(net, batch):
    print("noise on stdout", flush=True)
    assert sys.stdin.read() == ""
    if net.training and cfg_fault == "memory":
        torch.empty(10**15)
    if net.training and cfg_fault == "error":
        steps.append(0)
        if len(steps) == 3:
            heavy = ("torch", "sympy", "torch._dynamo")
            print("loaded:", [name for name in heavy if name in sys.modules], flush=True)
            raise KeyError("no such thing")
    return digits.task.loss(net, batch)

def model(cfg):
    global cfg_fault
    cfg_fault = cfg.fault
    return digits.task.model(cfg)

def data(cfg, split):
    print("data in", os.environ.get("P2PTRAIN_DATA"))
    return digits.data(cfg, split)

task = Task(
    "noisy", version="1", model=model, data=data, loss=loss, config=Config, prepare=digits.task.prepare
)
"""


class Trainer:
    """A worker and our two ends of its pipes."""

    def __init__(self, folder: Path, *, fork: bool = True, **setup):
        self.folder = folder
        (folder / "noisy.py").write_text(TASK)
        self.process = start_module("p2ptrain.trainer.process.worker", fork=fork)
        folders = {"blob_folder": str(folder / "blobs"), "checkpoint_folder": str(folder / "checkpoints")}
        self.send(messages.Setup(**{"task": "digits", "threads": 1, "costs": False, **folders, **setup}))

    def send(self, *commands):
        for command in commands:
            self.process.stdin.write(messages.frame(command))
        self.process.stdin.flush()

    def receive(self):
        body = messages.read_body(self.process.stdout)
        return None if body is None else messages.decode_reply(body)

    def expect(self, type_):
        """Return the next reply of this type, skipping others."""
        while not isinstance(reply := self.receive(), type_):
            assert reply is not None, self.process.stderr.read().decode()
        return reply


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    started = []

    def make(**setup):
        started.append(Trainer(tmp_path, **setup))
        return started[-1]

    yield make
    for trainer in started:
        with trainer.process:
            trainer.process.kill()


def test_a_conversation(start):
    trainer = start()
    assert trainer.receive() == messages.TrainerNotice("training on CPU, 1 thread")
    assert trainer.receive().devices == (messages.DeviceInfo("cpu", "CPU, 1 thread"),)
    ready = trainer.receive()
    assert isinstance(ready, TrainerReady)
    trainer.process.send_signal(signal.SIGINT)
    trainer.send(Train(10**7), Evaluate("before", (OWN,)), Publish("p"))
    before = trainer.expect(Evaluated)
    published = trainer.expect(Published)

    def has_learnt():
        trainer.send(Evaluate("after", (OWN, published.blob)))
        after = trainer.receive()
        return after.losses[0] < before.losses[0] and after.distances[1] > 0

    until(has_learnt, "training does not go on between commands")
    a = Slot(Ref("a"))
    trainer.send(Combine("c", a, ((0.5, OWN), (0.5, published.blob))), Evaluate("x", (Ref("b"),)), Halt())
    assert trainer.receive() == Combined("c")
    assert trainer.receive() == LearnFailed("x", ANY)
    trained = trainer.receive()
    assert isinstance(trained, Trained)
    assert trained.samples == trained.step * 32 > 0
    assert len(ready.layers) == 2
    gone, local = Guide(shift=Ref("b")), Guide((0, 1), local=True)
    trainer.send(Train(3, guide=gone), Train(2, guide=local))
    assert trainer.receive() == LearnFailed("train", ANY)
    assert trainer.receive().step == trained.step + 2
    content = (trainer.folder / "blobs" / published.blob).read_bytes()
    assert (hash_blob(content), len(content)) == (published.blob, ready.blob_bytes)
    accept_and_refuse(trainer, content)
    trainer.send(Drop(published.blob), Checkpoint(b"mind"), messages.Quit())
    assert trainer.receive().step == trained.step + 2
    assert trainer.receive() is None
    assert trainer.process.wait() == 0
    assert not (trainer.folder / "blobs" / published.blob).exists()


def accept_and_refuse(trainer, content):
    """Put blobs into the folder as a fetch would; the worker survives all of them."""
    nan = content[:-4] + b"\0\0\xc0\x7f"
    for data, verdict in {
        content: None,
        content[:-1]: "instead of",
        nan: "not finite",
        content[:100] + b"!" + content[101:]: "another model",
        b"": "not here",
        content[:-1] + b"\x7e": "norm",
    }.items():
        blob = hash_blob(data)
        (trainer.folder / "blobs" / blob).write_bytes(data)
        trainer.send(messages.CheckBlob(blob))
        reply = trainer.receive()
        assert reply.blob == blob
        if verdict is None:
            assert reply == messages.BlobAccepted(blob)
        else:
            assert verdict in reply.reason


def test_a_kill_never_leaves_a_broken_checkpoint(start):
    fingerprint = InspectedEngine(messages.Setup(task="digits"), MemoryBlobs()).fingerprint
    saved_step = 0
    for pause_s in (0.0, 0.013):
        trainer = start()
        assert trainer.expect(TrainerReady).step >= saved_step
        trainer.send(Train(10**7))
        resumed = saved_step
        while saved_step < resumed + 50:
            trainer.send(Checkpoint(b"m" * 1000))
            saved_step = trainer.expect(Saved).step
        trainer.send(*[Checkpoint(b"m" * 1000)] * 200)
        time.sleep(pause_s)
        trainer.process.kill()
        trainer.process.wait()
        state, notices = FolderCheckpoints(trainer.folder / "checkpoints").load(fingerprint)
        assert notices == []
        assert state.facts.step >= saved_step > 0
        assert state.facts.memory == b"m" * 1000


def test_it_ends_with_its_daemon(start):
    trainer = start()
    trainer.expect(TrainerReady)
    trainer.send(Train(10**7))
    trainer.process.stdin.close()
    assert trainer.process.wait(60) == 0


@pytest.mark.parametrize(
    ("fault", "reason"),
    [("memory", "out of memory"), ("error", "KeyError: 'no such thing'")],
)
def test_a_task_that_fails(start, fault, reason):
    trainer = start(fork=fault != "error", task="noisy:task", task_config={"fault": fault}, data="my sets")
    trainer.expect(TrainerReady)
    trainer.send(Evaluate("e", (OWN,)), Train(5))
    assert trainer.expect(Evaluated).examples == 216
    crashed = trainer.expect(messages.Crashed)
    assert reason in crashed.reason
    assert crashed.hint
    assert crashed.code == ("no_memory" if fault == "memory" else "crashed")
    assert trainer.receive() is None
    assert trainer.process.wait() == 1
    stderr = trainer.process.stderr.read()
    assert b"noise on stdout" in stderr
    assert f"data in {Path.cwd() / 'my sets'}".encode() in stderr
    if fault == "error":
        assert b"loaded: ['torch']" in stderr, "torch's compiler costs seconds and is not needed"


def test_the_duty_cycle_can_change_at_any_time(start):
    almost_never = 1e-7  # one step earns hours of rest
    trainer = start(duty=almost_never)
    step = trainer.expect(TrainerReady).step
    for duty in (1.0, 0.2):
        trainer.send(Train(50))
        time.sleep(0.2)
        trainer.send(Halt())
        resting = trainer.expect(Trained).step
        assert resting <= step + 1
        trainer.send(Train(50), messages.SetLimits(duty=duty))
        step = trainer.expect(Trained).step
        assert step == resting + 50
        trainer.send(messages.SetLimits(duty=almost_never))


def test_work_before_the_first_step_earns_no_rest(start):
    trainer = start(duty=1e-7)
    trainer.send(Evaluate("first", (OWN,)), Train(1))
    assert trainer.expect(Trained).step == 1


def test_a_step_rests_between_its_micro_batches_until_it_is_halted(start):
    trainer = start(duty=1e-7, task_config={"accumulate": 4})
    trainer.send(Train(1))
    while not (text := trainer.expect(messages.TrainerActivity).text):  # the end of a slow start
        pass
    assert text == "step 1, 0 %"
    trainer.send(Halt())
    assert trainer.expect(Trained).step == 0


def test_a_missing_device_has_its_code(start):
    assert start(device="cuda:99").expect(messages.Crashed).code == "no_device"


def test_an_unknown_task_is_reported(start):
    trainer = start(task="digit")
    assert "`digits`" in trainer.expect(messages.Crashed).hint
    assert trainer.process.wait() == 1


def test_frames():
    setup = messages.Setup(task="digits", task_config={"width": 3, "lr": 0.5, "x": None})
    head, body = messages.frame(setup)[: messages.HEAD_BYTES], messages.frame(setup)[messages.HEAD_BYTES :]
    assert messages.body_bytes(head) == len(body)
    assert messages.decode_setup(body) == setup
    with pytest.raises(LocalProtocolError):
        messages.frame(Checkpoint(bytes(messages.FRAME_BYTES_MAX)))
    with pytest.raises(LocalProtocolError):
        messages.body_bytes(b"HTTP")


def test_the_daemon_needs_no_torch():
    code = """
import sys
from p2ptrain.trainer import task
from p2ptrain.trainer.process import messages as wire
task.known()
assert "torch" not in sys.modules
"""
    path = os.pathsep.join(sys.path)
    subprocess.run([sys.executable, "-c", code], check=True, env={**os.environ, "PYTHONPATH": path})


def simulate(cycle: DutyCycle, step_s: float, seconds: float) -> tuple[float, float]:
    """Simulate the worker's loop. Return the share of time worked and the longest stretch."""
    now = worked = longest = stretch = 0.0
    while now < seconds:
        if cycle.owed:
            now, longest, stretch = now + cycle.owed, max(longest, stretch), 0.0
            cycle.rested(cycle.owed)
        steps = max(1, round(cycle.slice_s / step_s))
        now, worked, stretch = now + steps * step_s, worked + steps * step_s, stretch + steps * step_s
        cycle.worked(steps * step_s)
    return worked / now, max(longest, stretch)


@pytest.mark.parametrize("duty", [0.1, 0.5, 0.9])
@pytest.mark.parametrize("step_s", [0.0005, 0.02, 0.7])
def test_the_duty_holds_for_any_step_length(duty: float, step_s: float) -> None:
    share, longest = simulate(DutyCycle(duty), step_s, 1000.0)
    assert share == pytest.approx(duty, rel=0.05)
    assert longest <= max(TICK_S + SLICE_S, 2 * step_s)


def share_of_a_cpu(duty: float, given: float, threads: int, step_s: float, tick_s: float) -> float:
    """Return the share of time that a trainer computes, if it gets `given` of each core that it asks for.

    Its CPU clocks move only at a timer's ticks, as on Windows.
    """
    now = computed = charged = 0.0
    cycle, meter = DutyCycle(duty, tick_s), CpuMeter(lambda: charged, lambda: threads * charged, tick_s)
    while computed < 5:
        now += cycle.owed
        meter.begin(cycle.owed)
        cycle.rested(cycle.owed)
        passed_s = max(1, round(cycle.slice_s * given / step_s)) * step_s / given
        charged += ((now + passed_s) // tick_s - now // tick_s) * tick_s * given
        now, computed = now + passed_s, computed + passed_s * given
        work_s = meter.work_s(passed_s, threads)
        cycle.worked(work_s, passed_s - work_s)
    return computed / (now + cycle.owed)


@pytest.mark.parametrize(("tick_s", "least"), [(1e-6, 0.95), (1 / 64, 0.75)])
@pytest.mark.parametrize("threads", [1, 4])
@pytest.mark.parametrize("given", [1.0, 0.6, 0.2])
@pytest.mark.parametrize("duty", [0.08, 0.25, 0.9])
def test_a_trainer_gets_its_duty_or_what_a_busy_cpu_leaves(monkeypatch, duty, given, threads, tick_s, least):
    monkeypatch.setattr(os, "process_cpu_count", lambda: 4)
    for step_s in (0.0013, 0.31):
        share = share_of_a_cpu(duty, given, threads, step_s, tick_s)
        assert least < share / min(duty, given) < 1.02


@pytest.mark.parametrize(
    ("cores", "threads", "thread_s", "process_s", "work_s"),
    [
        pytest.param(4, 4, 1.0, 1.0, 1.0, id="work that one thread does alone"),
        pytest.param(4, 1, 0.1, 1.0, 1.0, id="it waits for the thread that reads examples"),
        pytest.param(4, 1, 1.0, 2.0, 1.0, id="another thread works beside it"),
        pytest.param(1, 4, 0.25, 1.0, 1.0, id="its threads wait for each other"),
        pytest.param(4, 4, 0.25, 1.0, 0.25, id="its threads wait for other programs"),
    ],
)
def test_only_waiting_for_others_is_no_work(monkeypatch, cores, threads, thread_s, process_s, work_s):
    monkeypatch.setattr(os, "process_cpu_count", lambda: cores)
    meter = CpuMeter(iter([0.0, thread_s]).__next__, iter([0.0, process_s]).__next__, 0.0)
    assert meter.work_s(1.0, threads) == work_s


def test_full_duty_never_rests() -> None:
    cycle = DutyCycle(1.0)
    assert simulate(cycle, 0.01, 10.0)[0] == 1.0
    assert (cycle.owed, cycle.slice_s, cycle.rests) == (0.0, SLICE_S, False)


def test_a_new_duty_applies_at_once() -> None:
    cycle = DutyCycle(0.01)
    cycle.worked(5.0)
    assert cycle.owed > 100
    cycle.rested(1.0)
    cycle.change(0.5)
    assert cycle.owed == 0.0
    assert simulate(cycle, 0.01, 20.0)[0] == pytest.approx(0.5, rel=0.05)


def test_an_interrupted_rest_continues() -> None:
    cycle = DutyCycle(0.5)
    cycle.worked(1.0)
    cycle.rested(0.4)
    assert cycle.owed == pytest.approx(0.6)
