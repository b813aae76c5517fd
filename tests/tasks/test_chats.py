"""Tuning on chats: small files, the base's own chats, whole answers, and the combining of adapters."""

import dataclasses
from random import Random

import pytest
import safetensors.torch
import torch

from lab.own_files import write_story
from lab.tasks.language_models import (
    CHATML,
    MODELS,
    configured,
    disturbed,
    facts,
    save_model,
    talks,
    write_records,
)
from p2ptrain.data.tokens import examples
from p2ptrain.models import packing
from p2ptrain.models.chats import adapters, comparing, rehearsal, replies
from p2ptrain.protocol.effects import Evaluate, Solve, Split, Summarise, Train
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.protocol.scorecard import LEARNT
from p2ptrain.protocol.summaries import bytes_max
from p2ptrain.protocol.types import OWN, SOLVED
from p2ptrain.tasks import text
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders, loader
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import settings_of
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.evaluate import ANSWERS

pytestmark = pytest.mark.filterwarnings("ignore")

TUNED = {"lora": 8, "memorise": True, "combine": True}


@pytest.fixture(autouse=True)
def swarm(tmp_path):
    swarm_files.use(tmp_path / "swarm" / "files")
    yield
    swarm_files.use("")


def tuning(folder, records, model=(), **settings):
    base = save_model(folder / "base", **{"template": CHATML, "initializer_range": 0.2} | dict(model))
    return configured(write_records(folder / "chats.jsonl", records), model=base, **TUNED | settings)


def rows(split):
    return [tuple(split.plain(at)["input_ids"].tolist()) for at in range(len(split))]


def engine_of(cfg, **parts):
    return Engine(Setup(task="text", task_config=settings_of(cfg), costs=False), MemoryBlobs(), **parts)


# -- small files -----------------------------------------------------------------------------------------


def test_a_small_file_is_trained_whole_and_its_score_says_so(tmp_path):
    cfg = tuning(tmp_path, talks(48))
    train, test = text.data(cfg, "train"), text.data(cfg, "test")
    assert len(set(rows(train))) == 48
    assert rows(test) == rows(train)
    assert test.caveats[0].startswith(LEARNT)

    splits = loader.split(text.task, cfg, torch.device("cpu"), Setup(task="text"))

    def seen(selection):
        return {
            tuple(selection.take(slice(at, at + 1))["input_ids"][0].tolist()) for at in range(len(selection))
        }

    late = seen(splits.late)
    assert late
    assert seen(splits.training) == set(rows(train)) - late
    splits.training.set_round(1)
    assert seen(splits.training) == set(rows(train))


def test_chats_that_were_learnt_are_not_held_out_once_the_file_is_large(tmp_path, monkeypatch):
    learnt = set(rows(text.data(cfg := tuning(tmp_path, talks(48)), "train")))
    monkeypatch.setattr(examples, "SMALL_ANSWER_TOKENS", 100)
    write_records(tmp_path / "chats.jsonl", talks(200))
    train, test = text.data(cfg, "train"), text.data(cfg, "test")
    assert not train.is_memorised
    assert LEARNT not in " ".join(test.caveats)
    assert not set(rows(test)) & (learnt | set(rows(train)))


def test_the_users_own_test_file_stays_held_out(tmp_path):
    write_records(tmp_path / "data" / "train.jsonl", talks(48)[:40])
    write_records(tmp_path / "data" / "test.jsonl", talks(48)[40:])
    cfg = configured(tmp_path / "data", model=save_model(tmp_path / "base", template=CHATML), **TUNED)
    train, test = text.data(cfg, "train"), text.data(cfg, "test")
    assert (len(train), train.late, len(test), test.caveats) == (40, 0, 8, ())


# -- the loss --------------------------------------------------------------------------------------------


def test_an_answer_is_right_only_if_all_its_tokens_are():
    is_trained = torch.tensor([[0, 1, 1, 0, 1, 1], [1, 1, 1, 1, 1, 1], [0, 0, 0, 0, 0, 1]]).bool()
    is_wrong = torch.tensor([[0, 1, 1, 0, 0, 0], [0, 0, 0, 0, 0, 1], [0, 0, 0, 0, 0, 0]]).bool()
    assert packing.whole_answers(is_trained, is_wrong).tolist() == [0.5, 0, 1]


@pytest.mark.parametrize("name", ["llama3", "qwen3", "gemma2", "gpt2"])
def test_a_shared_start_is_computed_once_with_the_same_loss_and_gradient(tmp_path, name):
    system = {"role": "system", "content": "You are a helpful friend of the cat and of the dog. " * 2}
    cfg = tuning(tmp_path, [{"messages": [system, *one["messages"]]} for one in talks()], MODELS[name])
    net, data = disturbed(cfg).eval(), text.data(cfg, "train")
    batch = packing.collate([data[at] for at in range(4)])
    lengths = []
    net.get_input_embeddings().register_forward_hook(lambda _, given, __: lengths.append(given[0].numel()))

    def measured():
        loss = text.loss(net, batch)[0]
        return loss, torch.autograd.grad(loss.mean(), [one for one in net.parameters() if one.requires_grad])

    quick = measured()
    net.get_base_model().takes_masks = False
    torch.testing.assert_close(quick, measured(), rtol=1e-3, atol=1e-4)
    assert (lengths[0] < 0.8 * lengths[1]) == (name != "gemma2")  # it has a sliding window


@pytest.mark.parametrize("name", MODELS)
def test_prompts_that_begin_alike_get_the_replies_that_each_would_get(tmp_path, name):
    cfg, rng = tuning(tmp_path, talks(), MODELS[name]), Random(0)
    net, read = disturbed(cfg), []
    start = [rng.randrange(10, 200) for _ in range(20)]
    prompts = [start + [rng.randrange(10, 200) for _ in range(count)] for count in (1, 5, 2, 9)]
    singly = [replies.continued(net, cfg, [one], 6)[0] for one in prompts]
    net.get_input_embeddings().register_forward_pre_hook(lambda _, given: read.append(given[0].numel()))
    assert replies.continued(net, cfg, prompts, 6) == singly
    assert (sum(read) < len(prompts) * (len(start) + 9)) == net.takes_masks


def test_the_bases_chats_change_the_gradient_however_a_batch_is_split_and_not_the_loss(tmp_path, monkeypatch):
    monkeypatch.setattr(examples, "REHEARSED_SHARE", 0.5)
    cfg = tuning(tmp_path, talks(), rehearse=True)
    net, data = disturbed(cfg), text.data(cfg, "train")
    rehearsal.supply(net, cfg, data)
    drawn = [data[at] for at in range(8)]
    assert 0 < sum(len(one) > 3 for one in drawn) < 8

    def measured(*parts):
        loss = sum(text.loss(net, packing.collate(one))[0].mean() for one in parts) / len(parts)
        trained = [one for one in net.parameters() if one.requires_grad]
        return loss, torch.cat([one.flatten() for one in torch.autograd.grad(loss, trained)])

    whole, plain = measured(drawn), measured([data.plain(at) for at in range(8)])
    torch.testing.assert_close(measured(drawn[:4], drawn[4:])[1], whole[1], rtol=1e-3, atol=1e-5)
    torch.testing.assert_close(whole[0], plain[0])
    assert (whole[1] - plain[1]).norm() > 0.05 * plain[1].norm()


def test_the_bases_chats_are_its_likeliest_replies_and_a_damaged_cache_is_written_again(tmp_path):
    cfg = tuning(tmp_path, talks(), rehearse=True)
    net, data = text.model(cfg).eval(), text.data(cfg, "train")
    rehearsal.supply(net, cfg, data)
    batch = packing.collate([examples.example_of(torch.tensor(one).numpy(), 1) for one in data.rehearsed])
    with torch.no_grad():
        assert text.loss(net, batch)[1][ANSWERS].mean() > 0.95
    (file,) = (tmp_path / "cache").rglob("rehearsal/*")
    file.write_bytes(file.read_bytes()[:100])
    rehearsal.supply(net, cfg, again := text.data(cfg, "train"))
    assert again.rehearsed == data.rehearsed


def test_rehearsing_keeps_general_answers(tmp_path):
    def drift(folder, **settings):
        cfg = tuning(folder, facts("a"), lr=0.003, **settings)
        engine = engine_of(cfg)
        engine.perform(Train(60, round=1))
        return comparing.compare(engine._trainer.net, cfg, []).drift

    assert drift(tmp_path / "with", rehearse=True) < drift(tmp_path / "without") - 0.1


# -- combining -------------------------------------------------------------------------------------------


def test_the_combined_adapter_answers_both_friends_and_their_mean_does_not(tmp_path):
    cfg, store = (
        tuning(tmp_path, facts("a"), {"initializer_range": 0.1}, lr=0.005, batch_size=12),
        MemoryBlobs(),
    )
    engines, summaries = [], []
    for who in "ab":
        folders.set_user_data(str(write_records(tmp_path / f"{who}.jsonl", facts(who))))
        engines.append(engine := engine_of(cfg, summaries=lambda: store))
        engine.perform(Train(80, round=1))
        summaries.append(engine.perform(Summarise("own")).summary)
    plan = Plan(parameters=engines[0].ready().parameters, device="cpu", step_s=1.0)
    manifest = with_traits(Manifest(name="chats", task="text", task_config=settings_of(cfg), plan=plan))
    assert summaries[0].size_bytes < bytes_max(manifest)

    def right(engine, ref):
        return engine.perform(Evaluate("see", (ref,), Split.TEST)).answers[0]

    assert [right(one, OWN) for one in engines] == [1, 1]
    for engine in engines:
        assert engine.perform(Solve("all", tuple(one.blob for one in summaries), SOLVED)).refused == ()
    assert torch.equal(*(one.weights.read(SOLVED) for one in engines))
    assert [right(one, OWN) for one in engines] == [1, 1]
    combined = sum(right(one, SOLVED) for one in engines) / 2
    mean = sum(one.weights.own() for one in engines) / 2
    for engine in engines:
        engine.weights.refs.put(SOLVED, mean)
    assert combined >= sum(right(one, SOLVED) for one in engines) / 2 + 0.15


def made_up(seed, inputs, width=40, rank=4):
    """Return the summary of one layer, whose inputs are these axes."""
    generator = torch.Generator().manual_seed(seed)
    down, up = (torch.randn(shape, generator=generator).half() for shape in ((rank, width), (30, rank)))
    return adapters.Summary(50, [down, up], [(torch.eye(width)[inputs] / len(inputs) ** 0.5).half()])


def product(values):
    return values[1].double() @ values[0].double()


LAYER = [adapters.Layer(None, 0, 1)]


@pytest.mark.parametrize("seed", range(5))
def test_members_with_the_same_adapter_keep_it_however_many_they_are(seed):
    rng = Random(seed)
    first = made_up(seed, range(5))
    others = [made_up(seed, rng.sample(range(40), 12)) for _ in range(rng.randint(1, 12))]
    found = adapters.combined([first, *others], LAYER)
    torch.testing.assert_close(product(found), product(first.values), atol=0.02, rtol=0.01)


def test_each_member_decides_on_its_own_inputs():
    summaries = [made_up(1, range(2)), made_up(2, range(2, 4))]
    found = product(adapters.combined(summaries, LAYER))
    for summary, inputs in zip(summaries, (slice(0, 2), slice(2, 4)), strict=True):
        torch.testing.assert_close(found[:, inputs], product(summary.values)[:, inputs], atol=0.2, rtol=0)


def test_larger_claims_count_for_no_more_and_untrained_adapters_stay_trainable():
    honest, other = made_up(1, range(4)), made_up(2, range(4))
    loud = other._replace(directions=[64 * other.directions[0]])
    assert torch.equal(*(product(adapters.combined([honest, one], LAYER)) for one in (other, loud)))
    untrained = honest._replace(values=[honest.values[0], 0 * honest.values[1]])
    down, up = adapters.combined([untrained, untrained], LAYER)
    assert down.norm(dim=1).all()
    assert not up.any()


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda found: found, None),
        (lambda found: found | {"values.0": found["values.0"] * float("nan")}, "far too large"),
        (lambda found: found | {"values.1": found["values.1"] + 1000}, "far too large"),
        (lambda found: found | {"values.1": found["values.1"][1:].clone()}, "not of this model"),
        (lambda found: found | {"directions.0": found["directions.0"].float()}, "not of this model"),
        (lambda found: found | {"directions.0": found["directions.0"][0].clone()}, "not of this model"),
        (lambda found: found | {"examples": torch.tensor(-1)}, "not of this model"),
        (lambda found: found | {"examples": torch.tensor(float("nan"))}, "cannot be read"),
        (lambda found: {"examples": found["examples"]}, "cannot be read"),
    ],
)
def test_a_summary_that_is_not_sound_is_refused(tmp_path, change, reason):
    cfg = tuning(tmp_path, facts("a"))
    head, net = text.task.head(cfg), disturbed(cfg)
    steps = head.summarise(net)
    with pytest.raises(StopIteration) as end:  # noqa: PT012
        while True:
            next(steps)
    content = safetensors.torch.save(change(safetensors.torch.load(end.value.value[0])))
    refused = head.solve(net, ["blob"], lambda _: content)
    assert reason in refused["blob"] if reason else not refused


@pytest.mark.parametrize("name", ["gpt2", "phi3", "qwen3.5", "gemma3"])
def test_other_architectures_are_summarised_and_combined(tmp_path, name):
    cfg, store = tuning(tmp_path, facts("a"), MODELS[name], rehearse=True), MemoryBlobs()
    engine = engine_of(cfg, summaries=lambda: store)
    engine.perform(Train(5))
    blob = engine.perform(Summarise("own")).summary.blob
    engine.perform(Solve("all", (blob, blob), SOLVED))
    own, combined = engine.perform(Evaluate("see", (OWN, SOLVED))).losses
    assert combined == pytest.approx(own, rel=0.01)


def test_a_friends_plain_text_is_summarised_too(tmp_path):
    cfg = dataclasses.replace(tuning(tmp_path, facts("a")), context=32)
    folders.set_user_data(str(write_story(tmp_path / "story.txt")))
    assert engine_of(cfg).perform(Summarise("own")).summary is not None
