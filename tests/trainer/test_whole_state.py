"""A model is its whole `state_dict`: whatever copies, saves or exports one gives the same outputs."""

import sys
from dataclasses import replace

import pytest
import torch
from safetensors.torch import save
from torch import nn

from lab.trainer.helpers import plain_loop
from p2ptrain.api import load_weights
from p2ptrain.attached.agreement import final_tensors, read_final
from p2ptrain.protocol.effects import Adopt, Checkpoint, Combine, Evaluate, Fresh, Publish, Train
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.protocol.inputs import LearnFailed
from p2ptrain.protocol.types import OWN, Ref, Slot
from p2ptrain.trainer.check.report import check
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.export_files import WITHOUT_FROZEN
from p2ptrain.trainer.loop import result as loop_result
from p2ptrain.trainer.loop.first_weights import description, match_swarm
from p2ptrain.trainer.loop.user_loop import UserLoop, UserLoopTrainer, parts_of_loop
from p2ptrain.trainer.loop.vector import ScriptVector
from p2ptrain.trainer.losses import classification
from p2ptrain.trainer.process.attach import START_FOUNDER
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build
from p2ptrain.trainer.task import find
from p2ptrain.trainer.training.learning_rate import LoopGain
from p2ptrain.trainer.weights import extras, packing
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints, MemoryCheckpoints
from p2ptrain.trainer.weights.vector import Vector, raw_bytes
from tests.trainer import odd_models
from tests.trainer.odd_models import odd_model, outputs

SEEDS = range(40)
A, B = Slot(Ref("a")), Slot(Ref("b"))


def task_of(model, **changes):
    sys.modules["toys"].own = replace(find("toys:plain"), model=lambda cfg: model(), **changes)
    return "toys:own"


def is_same(one, other):
    return torch.equal(outputs(one), outputs(other))


def around(*layers):
    return nn.Sequential(nn.Linear(4, odd_models.WIDTH), *layers, nn.Linear(odd_models.WIDTH, 3))


# -- tasks -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", SEEDS)
def test_a_tasks_model_is_whole_after_joining_resuming_and_exporting(engine, tmp_path, seed):
    name, blobs = task_of(lambda: odd_model(seed)), MemoryBlobs()
    founder = engine(name, blobs, FolderCheckpoints(tmp_path))
    net, untrained = founder.trainer.net, outputs(founder.trainer.net)
    first = founder.perform(Publish("first")).blob
    founder.perform(Train(5))
    assert torch.allclose(outputs(net), outputs(plain_loop(name, 5)), atol=1e-5)
    blob = founder.perform(Publish("trained")).blob
    founder.perform(Combine("c", A, ((1.0, OWN),)))
    founder.perform(Checkpoint(b""))

    member = engine(name, blobs, slot=1, peer_seed=1)
    member.perform(Train(2))
    own = outputs(member.trainer.net)
    member.accept(blob)
    theirs = founder.perform(Evaluate("x", (OWN,))).losses
    assert engine(name, blobs).perform(Evaluate("x", (blob,))).losses == theirs
    member.perform(Evaluate("x", (blob, first)))
    assert torch.equal(outputs(member.trainer.net), own), "an evaluation leaves the model as it was"
    member.perform(Adopt("a", blob))
    assert is_same(member.trainer.net, net)
    assert member.perform(Publish("again")).blob == blob

    resumed = engine(name, checkpoints=FolderCheckpoints(tmp_path))
    assert is_same(resumed.trainer.net, net)
    resumed.perform(Train(3))
    resumed.perform(Adopt("a", A))
    assert is_same(resumed.trainer.net, net), "a slot is saved with its extras"

    model = build(Setup(task=name))
    model.load_checkpoint(tmp_path)
    model.save(tmp_path / "export.safetensors")
    load_weights(other := odd_model(seed), tmp_path / "export.safetensors")
    assert is_same(other, net)

    founder.perform(Adopt("back", first))
    assert torch.equal(outputs(net), untrained), "a rollback takes everything back"


@pytest.mark.parametrize("seed", SEEDS[:6])
def test_task_check_accepts_them(seed):
    report = check(task_of(lambda: odd_model(seed)), {}, "cpu")
    broken = [one for one in report.findings if one.state == "broken"]
    assert [one for one in broken if one.name != "learning"] == []  # random buffers may keep it from that


def test_a_mean_keeps_a_constant_float_buffer_exact(engine):
    def indexed():
        (net := around()).register_buffer("indices", torch.arange(1000.0))
        return net

    one = engine(task_of(indexed))
    one.perform(Combine("c", A, ((1.0, OWN),)))
    one.perform(Combine("c", OWN, ((0.1, OWN), (0.7, A), (0.2, A))))
    assert torch.equal(one.trainer.net.indices, torch.arange(1000.0))


def test_a_mixture_has_the_extras_that_came_last(engine):
    name, blobs = task_of(lambda: around(odd_models.Averaged(None))), MemoryBlobs()
    coordinator, client = engine(name, blobs), engine(name, blobs)
    coordinator.perform(Fresh(0, out=A))
    client.perform(Train(5))
    update = client.perform(Publish("update")).blob
    coordinator.perform(Combine("c", B, ((1.0, update), (-1.0, A))))
    coordinator.perform(Combine("c", A, ((1.0, A), (1.0, B))))
    coordinator.perform(Adopt("a", A))
    assert torch.equal(coordinator.trainer.net[1].smooth.weight, client.trainer.net[1].smooth.weight)


def test_a_large_base_is_neither_sent_nor_saved_until_it_changes(engine):
    def based():
        (net := around()).base = nn.Parameter(torch.randn(2_000_000), requires_grad=False)
        return net

    store = MemoryCheckpoints()
    one = engine(task_of(based), checkpoints=store)
    one.perform(Train(3))
    one.perform(Checkpoint(b""))
    assert sum(tensor.nbytes for tensor in store.load(one.fingerprint)[0].tensors.values()) < 10_000
    assert sum(tensor.nbytes for tensor in one.trainer.vector.extras.first.values()) < 10_000
    assert one.perform(Publish("p")).size_bytes < 10_000
    one.trainer.net.base.data[1234] += 1
    assert 8_000_000 < one.perform(Publish("p")).size_bytes < one.ready().extras_bytes


def test_a_moving_average_that_has_diverged_is_not_sent(engine):
    one = engine(task_of(lambda: around(odd_models.Averaged(None))))
    one.trainer.net[1].smooth.bias.data[0] = torch.nan
    assert "diverged" in one.perform(Publish("p")).reason


def with_extras(engine, tail):
    one = engine(task_of(lambda: around(odd_models.Averaged(None), nn.BatchNorm1d(odd_models.WIDTH))))
    vector = one.trainer.vector
    return one, one.blobs.put([*packing.encode(vector.flat, vector.spec, "f32"), tail])[0]


@pytest.mark.parametrize(
    "tail",
    [
        b"no safetensors",
        {"1.smooth.bias": torch.zeros(7)},
        {"1.smooth.bias": torch.full((6,), torch.nan)},
        {"1.layer.bias": torch.zeros(6)},
        {"2.running_var": torch.zeros(1)},
        {"9.elsewhere": torch.zeros(1)},
        {"1.forward": torch.zeros(1)},
        {"1._extra_state": torch.zeros(1)},
        {"1.new#json": torch.tensor([49], dtype=torch.uint8)},
        {"1.new#sparse_coo.0": torch.tensor([2])},
        {
            "1.new#sparse_coo.0": torch.tensor([2]),
            "1.new#sparse_coo.1": torch.tensor([[5]]),
            "1.new#sparse_coo.2": torch.ones(1),
        },
    ],
    ids=lambda tail: "bytes" if isinstance(tail, bytes) else next(iter(tail)),
)
def test_a_peers_extras_must_fit(engine, tail):
    one, blob = with_extras(engine, tail if isinstance(tail, bytes) else save(tail))
    with pytest.raises(WeightsError):
        one.accept(blob)


def test_a_peers_index_does_not_crash_the_trainer(engine):
    def shuffled():
        (layer := odd_models.Shuffled(odd_models.Random(0))).order = torch.arange(6)
        return around(layer)

    one = engine(task_of(shuffled))
    vector, before = one.trainer.vector, outputs(one.trainer.net)
    tail = save({"1.order": torch.full((6,), 99)})
    blob = one.blobs.put([*packing.encode(vector.flat, vector.spec, "f32"), tail])[0]
    assert isinstance(one.perform(Evaluate("x", (blob,))), LearnFailed)
    assert torch.equal(outputs(one.trainer.net), before)


def test_a_buffer_that_grows_too_far_is_named(engine, monkeypatch):
    monkeypatch.setattr(extras, "GROWTH_BYTES", 0)
    one = engine(task_of(lambda: around(odd_models.Growing(odd_models.Random(0)))))
    one.trainer.net[1].seen = torch.zeros(one.ready().extras_bytes)
    assert "`1.seen`" in one.perform(Publish("p")).reason


class Opaque(nn.Identity):
    def get_extra_state(self):
        return {"generator": object()}


def with_complex_parameter():
    (net := around()).modes = nn.Parameter(torch.ones(3, dtype=torch.complex64))
    return net


def with_meta_buffer():
    (net := around()).register_buffer("nowhere", torch.ones(3, dtype=torch.int64, device="meta"))
    return net


@pytest.mark.parametrize(
    ("model", "name", "remedy"),
    [
        (lambda: around(Opaque()), "1._extra_state", "get_extra_state"),
        (with_complex_parameter, "modes", "view_as_complex"),
        (with_meta_buffer, "nowhere", "persistent=False"),
    ],
)
def test_what_cannot_be_carried_is_refused_by_name(model, name, remedy):
    with pytest.raises(ManifestError, match=f"`{name}`") as raised:
        Vector(model(), is_foreign=True)
    assert remedy in raised.value.hint


def test_a_checkpoint_that_has_a_mask_in_its_vector_opens():
    torch.manual_seed(0)
    net, other = (around(odd_models.Masked(odd_models.Random(0))) for _ in range(2))
    net(torch.randn(5, 4))
    values = [*net.parameters(), *net.buffers()]
    vector = Vector(other, is_foreign=True)
    vector.restore({"weights": torch.cat([one.detach().reshape(-1) for one in values])})
    assert is_same(other, net)
    assert vector.flat.isfinite().all()


def test_sparse_gradients_reach_their_optimiser(engine):
    class Lookup(nn.Module):
        def __init__(self):
            super().__init__()
            self.rows = nn.EmbeddingBag(400, 3, sparse=True)

        def forward(self, x):
            return self.rows((10 * x).long() % 100 + 100 * torch.arange(4))

    name = task_of(Lookup, optimizer=lambda net, cfg: torch.optim.SparseAdam(net.parameters(), lr=0.05))
    one = engine(name)
    one.perform(Train(20))
    torch.testing.assert_close(one.trainer.net.rows.weight, plain_loop(name, 20).rows.weight)
    assert not check(name, {}, "cpu").broken


# -- scripts -----------------------------------------------------------------------------------------------


class Script:
    """What `attach` does, with one folder of swarm files for all members."""

    def __init__(self, net, folder, swarm=None, *, resumes=False, optimizer=None):
        self.net, self.batch = net, (torch.randn(20, 4), torch.arange(20) % 3)
        trained = [one for one in net.parameters() if one.requires_grad]
        self.optimizer = optimizer or torch.optim.SGD(trained, lr=0.1)
        loop = UserLoop(net, ScriptVector(net), self.optimizer, None, self.batch, classification, None, False)
        local = description(loop.vector, START_FOUNDER)
        self.swarm, files = swarm or local, folder.parent / "files"
        folder.mkdir(exist_ok=True)
        folders = {"file_folder": str(files), "checkpoint_folder": str(folder)}
        self.setup = Setup(task="attached:t", task_config=self.swarm, **folders)
        self.loop = match_swarm(loop, self.setup, local, resumes=resumes)
        self.steps, self.blobs = UserLoopTrainer(self.loop), MemoryBlobs()
        self.engine = Engine(
            self.setup,
            self.blobs,
            None if resumes else FolderCheckpoints(folder),
            build=lambda setup: parts_of_loop(self.loop, self.steps, setup),
        )
        loop_result.describe(self.loop, self.setup)
        LoopGain(self.optimizer, self.steps.resume_schedules)

    def train(self, count, after=lambda: None):
        for _ in range(count):
            self.optimizer.zero_grad()
            classification(self.net, self.batch)[0].mean().backward()
            self.optimizer.step()
            after()
            self.steps.step += 1
        self.loop.vector.settle()

    def final(self):
        vector = self.loop.vector
        vector.settle()
        return b"".join(map(raw_bytes, final_tensors(vector.flat, vector.extras.changed())))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_scripts_model_is_whole_after_joining_resuming_and_exporting(tmp_path, seed):
    torch.manual_seed(seed)
    founder = Script(odd_model(seed), tmp_path / "founder")
    net, swarm, untrained = founder.net, founder.swarm, outputs(founder.net)
    founder.train(5)
    founder.engine.perform(Checkpoint(b""))

    member = Script(odd_model(seed), tmp_path / "member", swarm)
    assert torch.equal(outputs(member.net), untrained), "a newcomer begins as the founder did"
    member.train(2)
    blob = founder.engine.perform(Publish("p")).blob
    member.blobs.share_from(blob, founder.blobs)
    member.engine.perform(Adopt("a", blob))
    assert is_same(member.net, net)

    member.train(2)
    (tmp_path / "final").write_bytes(founder.final())
    member.loop.vector.load(*read_final(tmp_path / "final", member.loop.vector.spec.count))
    assert is_same(member.net, net)
    assert member.final() == founder.final()

    assert loop_result.LoopResult(founder.setup).save(tmp_path / "export.safetensors") != WITHOUT_FROZEN
    load_weights(exported := odd_model(seed), tmp_path / "export.safetensors")
    assert is_same(exported, net)
    assert is_same(Script(odd_model(seed), tmp_path / "founder", swarm).net, net)

    own_checkpoint = Script(exported, tmp_path / "member", swarm, resumes=True)
    assert is_same(own_checkpoint.net, net)
    assert own_checkpoint.final() == founder.final(), "it can still agree with the others"


@pytest.mark.parametrize("is_thawed", [True, False], ids=["unfrozen", "a moving average"])
def test_an_exchange_averages_a_frozen_layer_only_if_the_script_trains_it(tmp_path, is_thawed):
    def model():
        return nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 3))

    ours = Script(model(), tmp_path / "ours")
    theirs = Script(model(), tmp_path / "theirs", ours.swarm)
    for script, value in ((ours, 1.0), (theirs, 3.0)):
        script.net[0].requires_grad_(is_thawed).weight.data.fill_(value)
        script.loop.vector.extras.note_thawed(script.loop.vector.frozen)
    blob = theirs.engine.perform(Publish("p")).blob
    ours.blobs.share_from(blob, theirs.blobs)
    ours.engine.perform(Combine("c", "before", ((1.0, OWN),)))
    ours.engine.perform(Combine("c", "mix", ((0.75, "before"), (0.25, blob))))
    ours.net[0].weight.data += 10  # training goes on while the mixture is evaluated
    ours.engine.perform(Combine("c", OWN, ((1.0, OWN), (1.0, "mix"), (-1.0, "before"))))
    assert ours.net[0].weight.unique().tolist() == [11.5 if is_thawed else 11.0]


def test_a_script_alone_trains_as_without_p2ptrain(tmp_path):
    for seed in SEEDS:
        torch.manual_seed(seed)
        plain = odd_model(seed)
        torch.manual_seed(seed)
        net = odd_model(seed)
        script = Script(net, tmp_path / str(seed))
        torch.manual_seed(1)
        script.train(4, lambda: (script.engine.perform(Evaluate("x", (OWN,))), script.loop.vector.settle()))  # noqa: B023
        optimizer = torch.optim.SGD([one for one in plain.parameters() if one.requires_grad], lr=0.1)
        torch.manual_seed(1)
        for _ in range(4):
            optimizer.zero_grad()
            classification(plain, script.batch)[0].mean().backward()
            optimizer.step()
        assert is_same(net, plain), seed


SCHEDULES = {
    "one cycle": lambda it: torch.optim.lr_scheduler.OneCycleLR(it, 0.1, total_steps=20),
    "steps": lambda it: torch.optim.lr_scheduler.MultiStepLR(it, [3, 15]),
    "restarts": lambda it: torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(it, 3, 2),
    "function": lambda it: torch.optim.lr_scheduler.LambdaLR(it, lambda step: 1 / (1 + step)),
    "warm-up": lambda it: torch.optim.lr_scheduler.SequentialLR(
        it,
        [
            torch.optim.lr_scheduler.LinearLR(it, total_iters=4),
            torch.optim.lr_scheduler.ExponentialLR(it, 0.9),
        ],
        [4],
    ),
}


def rates_of(folder, kind, count, swarm=None, *, is_made_late=False, forwards=0):
    net, rates = around(), []
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    schedule = None if is_made_late else kind(optimizer)
    script = Script(net, folder, swarm, optimizer=optimizer)
    schedule = schedule or kind(optimizer)
    for _ in range(forwards):
        schedule.step()
    script.train(count, lambda: (rates.append(optimizer.param_groups[0]["lr"]), schedule.step()))
    script.engine.perform(Checkpoint(b""))
    return rates, script.swarm


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("how", [{}, {"is_made_late": True}, {"forwards": 6}], ids=["", "late", "by hand"])
@pytest.mark.parametrize("kind", SCHEDULES.values(), ids=SCHEDULES)
def test_a_schedule_goes_on_where_it_stopped(tmp_path, kind, how):
    whole, _ = rates_of(tmp_path / "whole", kind, 19)
    first, swarm = rates_of(tmp_path / "evenings", kind, 6)
    second, _ = rates_of(tmp_path / "evenings", kind, 6, swarm, **how)
    third, _ = rates_of(tmp_path / "evenings", kind, 7, swarm)
    assert first + second + third == pytest.approx(whole)


def test_a_schedule_that_the_checkpoint_lacks_is_said_to_start_over(tmp_path, caplog):
    _, swarm = rates_of(tmp_path / "run", SCHEDULES["steps"], 6)
    assert "starts over" not in caplog.text
    rates_of(tmp_path / "run", SCHEDULES["function"], 1, swarm)
    assert "schedule starts over" in caplog.text
