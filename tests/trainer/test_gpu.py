"""The trainer's GPU code, on a fake GPU."""

import gc
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from lab.trainer.helpers import InspectedEngine
from p2ptrain.daemon.doctor import gpu as graphics
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.effects import Evaluate, Publish, Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import OWN
from p2ptrain.trainer.device import choose
from p2ptrain.trainer.process.hardware import ProbeRequest
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.process.probe import probe
from p2ptrain.trainer.seeds import Randomness
from p2ptrain.trainer.training import memory
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import MemoryCheckpoints
from p2ptrain.trainer.weights.codecs import CODECS
from tests.helpers import first_of
from tests.trainer.fake_gpu import Gpu, Stream, plugged_in

NO_DROPOUT = {"dropout": 0.0}
LARGE = {"batch_size": 1024}


def test_the_fake_enforces_gpu_rules():
    with plugged_in(Gpu(memory=1000)):
        there = torch.ones(3, device="cuda")
        with pytest.raises(RuntimeError, match="same device"):
            there + torch.ones(3)
        with pytest.raises(TypeError, match="numpy"):
            there.numpy()
        with pytest.raises(torch.OutOfMemoryError):
            torch.ones(1000, device="cuda")
        assert there.cpu().numpy().tolist() == [1, 1, 1]
    with plugged_in(Gpu("mps")), pytest.raises(TypeError, match="float64"):
        torch.ones(3, device="mps").double()


def test_the_fake_is_in_force_in_other_threads():
    with plugged_in(Gpu()), ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="same device"):
        pool.submit(lambda: torch.ones(3, device="cuda") + torch.ones(3)).result()


def every_effect(one):
    """Run every effect and return the losses. Another thread writes files, as in the trainer process."""
    with ThreadPoolExecutor(1) as files:
        losses = [one.perform(Train(2, gain=2.0)).loss]
        base = files.submit(one.begin(Publish("p"))).result().blob
        for codec in CODECS:
            one.perform(Train(1))
            blob = files.submit(one.begin(Publish("p", OWN, base, codec))).result().blob
            files.submit(one.begin_accept(blob)).result()
            assert one.perform(effects.Combine("c", OWN, ((0.5, OWN), (0.5, blob)))) == inputs.Combined("c")
        losses += one.perform(Evaluate("e", (OWN, base))).losses
        assert one.perform(effects.Adopt("a", base)) == inputs.Adopted("a")
        losses.append(one.perform(Train(1, guide=effects.Guide(towards=blob, pull=0.1))).loss)
        assert isinstance(files.submit(one.begin(effects.Checkpoint(b""))).result(), inputs.Saved)
    return losses


@pytest.mark.parametrize("kind", ["cuda", "mps"])
@pytest.mark.parametrize(
    ("task", "settings"),
    first_of([("toys:normed", NO_DROPOUT), ("digits", {"optimizer": "muon"}), ("toys:pairs", NO_DROPOUT)], 2),
)
def test_a_gpu_computes_what_the_cpu_does_and_resumes(engine, kind, task, settings):
    expected, kept = every_effect(engine(task, task_config=settings)), MemoryCheckpoints()
    with plugged_in(Gpu(kind)):
        one = engine(task, checkpoints=kept, task_config=settings)
        assert one.device == torch.device(kind, 0)
        assert every_effect(one) == pytest.approx(expected, rel=0.02)
        again = engine(task, checkpoints=kept, task_config=settings)
        assert again.perform(Train(2)).loss == pytest.approx(one.perform(Train(2)).loss)


def test_a_stream_that_does_not_wait_would_be_noticed(engine, monkeypatch):
    monkeypatch.setattr(Stream, "wait_event", lambda *_: None)
    with plugged_in(Gpu()), pytest.raises(AssertionError, match="races another stream"):
        every_effect(engine())


def test_batches_come_through_pinned_memory_and_steps_never_wait(engine):
    with plugged_in(Gpu()) as gpu:
        one = engine("toys:pairs")
        one.perform(Train(1))
        gpu.counts.clear()
        one.perform(Train(6))
        assert gpu.counts["pinned"] >= 6
        assert gpu.counts["waits"] == 1, "for the loss, at the end"


def test_a_graph_matches_eager_mode_and_is_freed_when_memory_runs_out(engine):
    expected = engine("digits", task_config=LARGE).perform(Train(3)).loss
    with plugged_in(Gpu()) as gpu:
        one = engine("digits", task_config=LARGE)
        with one.randomness.borrowed():
            one.trainer.capture()
        gpu.counts.clear()
        assert one.perform(Train(3)).loss == pytest.approx(expected)
        assert gpu.counts["replays"] == 3
        gc.collect()
        held = gpu.used
        gpu.taken = gpu.memory - held - 50_000
        assert one.perform(Train(2)).step == 5
        assert "micro-batches" in one.notices[0]
        assert gpu.used < 0.6 * held


@pytest.mark.parametrize("pages", [False, True], ids=["linux", "windows"])
def test_batches_are_cut_to_fit_little_memory(engine, monkeypatch, pages):
    monkeypatch.setattr(memory, "pages_gpu_memory", lambda: pages)
    expected = engine("digits", task_config=LARGE).perform(Train(2)).loss
    with plugged_in(Gpu(memory=4_000_000, pages=pages)) as gpu:
        gpu.taken = 3_200_000
        one = engine("digits", task_config=LARGE)
        one.tune(Setup(task="digits"))
        assert one.perform(Train(2)).loss == pytest.approx(expected, rel=1e-4)
        assert "micro-batches" in one.notices[0]
        assert not gpu.counts["paged"]


def test_training_on_the_cpu_opens_no_context(engine):
    with plugged_in(Gpu()) as gpu:
        one = engine(device="cpu")
        one.tune(Setup(task="toys:plain", device="cpu"))
        one.perform(Train(2))
        probe(ProbeRequest("cpu"), lambda _: None)
        assert not gpu.has_context


@pytest.mark.parametrize(
    ("capability", "repair"), [((6, 1), "cu126"), ((7, 0), "cu126"), ((3, 5), "device cpu")]
)
def test_an_unsupported_gpu_falls_back_to_the_cpu(engine, capability, repair):
    with plugged_in(Gpu(capability=capability)):
        one = engine()
        assert (one.device.type, one.perform(Train(2)).step) == ("cpu", 2)
        assert "no kernel image" in one.notices[0]
        with pytest.raises(ConfigError, match="no kernel image"):
            choose("cuda")
        for wanted in ("auto", "cuda"):
            found = []
            probe(ProbeRequest(wanted), found.append)
            assert repair in graphics.gpu(graphics.GraphicsCards(nvidia=True), found[-1], wanted).repair


def test_a_full_gpu_is_still_chosen():
    with plugged_in(Gpu(memory=0)):
        assert choose().type == "cuda"


def test_the_cpu_resumes_after_the_gpu_vanishes(engine):
    kept = MemoryCheckpoints()
    with plugged_in(Gpu()) as gpu:
        one = engine("toys:normed", checkpoints=kept)
        one.perform(Train(3))
        one.perform(effects.Checkpoint(b""))
        gpu.is_there = False
        with pytest.raises(RuntimeError, match="launch failure"):
            one.perform(Train(1))
        again = engine("toys:normed", checkpoints=kept)
        assert (again.device.type, again.perform(Train(1)).step) == ("cpu", 4)


def test_generators_of_an_uninitialised_gpu(monkeypatch):
    def begin():
        monkeypatch.setattr(torch.cuda, "default_generators", (None, torch.Generator()))

    monkeypatch.setattr(torch.cuda, "default_generators", ())  # as before initialisation
    monkeypatch.setattr(torch.cuda, "init", begin)
    randomness = Randomness(torch.device("cuda:1"))
    with randomness.borrowed():
        randomness.reseed(5)
        assert torch.cuda.default_generators[1].initial_seed() == 5


def test_training_time_includes_waiting_for_the_device():
    with plugged_in(Gpu()) as gpu:
        engine = InspectedEngine(
            Setup(task="toys:plain"), MemoryBlobs(), clock=lambda: 90.0 * gpu.counts["waits"]
        )
        engine.perform(Train(1))
        assert engine.perform(Train(3)).seconds == 90
