"""Continuing an open model: its new tokens, its recipe, and the choice of a base."""

import pytest
import torch
from msgspec.structs import replace
from tokenizers import Tokenizer
from torch.nn.functional import cross_entropy

from lab.own_files import own_cache, story, write_story  # noqa: F401
from lab.tasks.bases import georgian
from lab.tasks.language_models import configured, disturbed, save_model, tokenizer
from p2ptrain.data import vocabulary
from p2ptrain.data.storage.hub import SHORT_NAMES
from p2ptrain.data.tokens import extension
from p2ptrain.models import start
from p2ptrain.planning import bases, continuing, footprint, plan
from p2ptrain.planning.group import Group
from p2ptrain.planning.hardware import named_card
from p2ptrain.planning.text import Amount
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest, Plan
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks import text
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.task import settings_of
from tests.tasks.gguf_checks import compare

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

FORTNIGHT_S = 12 * 14 * 4 * 3600


def extended(tmp_path, *, tied=True, family="gpt2", **settings):
    (file := tmp_path / "a.txt").write_text(georgian(), "utf-8")
    model = save_model(tmp_path / "m", family, tie_word_embeddings=tied)
    return configured(file, model=model, new_tokens=100, context=16, **settings)


@pytest.mark.parametrize("family", ["gpt2", "qwen", "llama3"])
def test_new_tokens_shorten_the_text_and_change_no_old_one(family):
    base = Tokenizer.from_str(tokenizer(family).to_str())
    base.add_special_tokens(["<|late|>"])  # as Qwen has them, after the vocabulary
    new = extension.extended(base, [georgian()], 30, 20)
    unseen = georgian(200, seed=1)
    assert new.get_vocab_size() == base.get_vocab_size() + 30
    assert len(new.encode(unseen)) < len(base.encode(unseen)) / 2
    assert new.decode(new.encode(unseen).ids) == unseen
    assert base.get_vocab().items() <= new.get_vocab().items()
    assert new.encode(story(5) + "<|late|>").ids == base.encode(story(5) + "<|late|>").ids
    for number, pieces in enumerate(extension.pieces(new, 30), base.get_vocab_size()):
        assert "".join(map(base.id_to_token, pieces)) == new.id_to_token(number)


def test_a_tokeniser_stays_if_it_suits_the_text_or_cannot_be_extended(tmp_path, capsys):
    assert not configured(
        write_story(tmp_path / "b.txt"), model=save_model(tmp_path / "n"), new_tokens=99
    ).new_tokens
    assert "would save little" in capsys.readouterr().err
    assert not extended(tmp_path, family="gemma").new_tokens
    assert "can be extended" in capsys.readouterr().err


@pytest.mark.parametrize("tied", [True, False])
def test_beside_adapters_new_rows_get_the_gradient_that_the_export_gives_them(tmp_path, tied):
    cfg = extended(tmp_path, tied=tied, lora=2)
    net = disturbed(cfg)
    batch = text.data(cfg, "test")[0][None]
    loss = text.loss(net, batch)[0].mean()
    loss.backward()
    ours = [one.new_rows.grad for one in (net.get_input_embeddings(), net.get_output_embeddings())]
    with pytest.raises(ConfigError, match="lacks the new tokens"):
        text.export(net, cfg, "peft", tmp_path)
    (out := tmp_path / "out").mkdir()
    text.export(net, cfg, "transformers", out)

    plain = require("transformers").AutoModelForCausalLM.from_pretrained(out)
    expected = cross_entropy(plain(batch[:, :-1]).logits[0], batch[0, 1:])
    expected.backward()
    ids = vocabulary.new_tokens(cfg).ids
    theirs = [one.weight.grad[ids] for one in (plain.get_input_embeddings(), plain.get_output_embeddings())]
    torch.testing.assert_close([loss, *ours], [expected, *theirs], atol=1e-4, rtol=1e-3)
    exported = require("transformers").AutoTokenizer.from_pretrained(out)
    assert exported.encode(georgian(9)) == vocabulary.text_encoder(cfg).encode("", georgian(9))


@pytest.mark.parametrize("lora", [0, 2])
def test_new_rows_learn_at_their_own_rate_and_reach_the_next_stage(tmp_path, lora):
    cfg = extended(tmp_path, lora=lora, lr=1e-6, warmup=0)
    learner = TorchLearner(Manifest(name="t", task="text", task_config=settings_of(cfg)), 0)
    net = learner._engine._trainer.net
    tokens = torch.arange(vocabulary.new_tokens(cfg).ids.stop)
    before = net.get_input_embeddings()(tokens).detach()
    learner.perform(Train(1))
    after = net.get_input_embeddings()(tokens).detach()
    moved = (after - before).abs().amax(1)
    assert moved[: -cfg.new_tokens].max() < 2e-6
    assert moved[-cfg.new_tokens :].median() == pytest.approx(0.025 * 0.02, rel=0.2)

    kept = {name: getattr(cfg, name) for name in ("model", "base", "base_bytes", "lora", "new_tokens")}
    later = configured(write_story(tmp_path / "b.txt"), **kept, start=start.save(net, cfg.schema))
    assert later.schema == cfg.schema
    torch.testing.assert_close(text.model(later).get_input_embeddings()(tokens), after, atol=1e-4, rtol=0)


@pytest.mark.parametrize(("family", "lora"), [("gpt2", 0), ("qwen", 2), ("llama3", 0)])
def test_llama_cpp_finds_the_new_tokens(tmp_path, family, lora):
    model = save_model(tmp_path / "m", family, initializer_range=0.15)
    assert compare(tmp_path, ["gguf"], georgian(), model=model, lora=lora, new_tokens=100).new_tokens > 30


def test_a_longer_run_gets_larger_steps_and_more_warm_up(tmp_path):
    cfg = extended(tmp_path)
    short, long = (continuing.settings(cfg, tokens) for tokens in (2**16, 2**26))
    assert (16 * short["batch_size"], 16 * long["batch_size"]) == (256, 8192)
    assert (short["warmup"], long["warmup"]) == (13, 200)


@pytest.mark.parametrize(
    ("card", "tokens", "expected"),
    [
        ("RTX 4060", 14e6, ("Qwen/Qwen3-1.7B-Base", 64)),
        ("RTX 4060", 140e6, ("Qwen/Qwen3-1.7B-Base", 64)),
        ("RTX 4060", 5.3e8, ("Qwen/Qwen3-1.7B-Base", 96)),
        ("RTX 4060", 1.4e9, ("Qwen/Qwen3-0.6B-Base", 0)),
        ("RTX 4060", 2.5e9, ("Qwen/Qwen3-0.6B-Base", 0)),
        ("RTX 4060", 1e11, ("Qwen/Qwen3-0.6B-Base", 0)),
        ("RTX 4090", 14e6, ("Qwen/Qwen3-1.7B-Base", 64)),
        ("RTX 4090", 12e9, ("Qwen/Qwen3-0.6B-Base", 0)),
        ("RTX 4090", 3e9, ("Qwen/Qwen3-1.7B-Base", 0)),
    ],
)
def test_the_base_is_the_largest_that_fits_the_gpu_and_the_hours(card, tokens, expected):
    choice = bases.choose(named_card(card), lambda _: bases.Text(Amount(4 * tokens, 4)), FORTNIGHT_S)
    assert (choice and (choice.base.name, choice.lora)) == expected


def test_hours_that_suffice_for_no_base_get_none():
    assert bases.choose(named_card("RTX 4060"), lambda _: bases.Text(Amount(1e11, 4)), 3600.0) is None


@pytest.mark.parametrize(
    ("source", "is_offered"),
    [("hf://datasets/us/georgian@1234/data", True), (SHORT_NAMES["fineweb-edu"], False)],
)
def test_a_long_text_is_offered_a_base_unless_bases_have_read_it(source, is_offered, monkeypatch):
    monkeypatch.setattr(bases, "counted", lambda *_: None)
    settings = {"data": "shared", "source": source, "size": "350m", "context": 1024, "batch_size": 64}
    scratch = Manifest(name="x", task="text", task_config=settings, tokens=10**10)
    scratch = replace(scratch, plan=Plan(parameters=35 * 10**7, device="", step_s=7.0))
    wishes = plan.PlanOptions(group=Group(12), has_strategy=False)
    found = plan._recommended(scratch, scratch, None, Amount(4e10, 4), named_card("RTX 4060"), wishes)
    assert (found and (found.model, found.lora, found.is_text_short)) == (
        ("Qwen/Qwen3-0.6B-Base", 0, False) if is_offered else None
    )


def test_a_base_is_counted_as_its_config_would_be(tmp_path):
    save_model(tmp_path, kind="qwen3", tie_word_embeddings=True)
    cfg = text.Config(model="m", lora=4, context=64, new_tokens=continuing.NEW_TOKENS)
    counted = footprint.of_pretrained(tmp_path, cfg)
    listed = bases.Base("m", 2, 64, 64, 64, 32, 352, True).footprint(4, 64)
    assert (listed.adapters, listed.kept) == (counted.adapters, counted.kept)
    assert listed.parameters == pytest.approx(counted.parameters, rel=0.001)
