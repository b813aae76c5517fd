"""Fine-tuning on conversations: TRL's tokens and masks, packing, asking and exporting."""

import json
import os
from importlib.resources import files

import certifi
import huggingface_hub
import pytest
import torch

from lab.own_files import own_cache, story, write_story  # noqa: F401
from lab.tasks.language_models import (
    CHATML,
    GEMMA3,
    QWEN35,
    configured,
    save_model,
    talk,
    talks,
    write_records,
)
from lab.trainer.helpers import InspectedEngine
from p2ptrain.data import vocabulary
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.models import packing
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.tasks import text
from p2ptrain.trainer import result, sampling
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import settings_of

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

NUMBER = {"type": "object", "properties": {"n": {"type": "integer", "description": "Which."}}}
TOOLS = [{"type": "function", "function": {"name": "look_up", "description": "Finds.", "parameters": NUMBER}}]


def with_tools(at, arguments=dict):
    call = {"type": "function", "function": {"name": "look_up", "arguments": arguments({"n": at})}}
    between = [{"role": "assistant", "content": "", "tool_calls": [call]}, {"role": "tool", "content": "Rex"}]
    question, answer = talk(f"Who is {at}?", "A dog.")
    return {"messages": [question, *between, answer], "tools": TOOLS}


def formats(at):
    """Return each format's record, and the same as TRL takes it."""
    turns = [f"Who is {at}?", story(1, at), "And  then? 日本", story(2, at)]
    shared = {
        "conversations": [{"from": ("human", "gpt")[n % 2], "value": one} for n, one in enumerate(turns)]
    }
    asked, plain = talk(f"{turns[0]}\nx", turns[3]), {"prompt": turns[0], "completion": f" {turns[3]}"}
    return {
        "alpaca": (
            {"instruction": turns[0], "input": "x", "output": turns[3]},
            {"prompt": asked[:1], "completion": asked[1:]},
        ),
        "sharegpt": (shared, {"messages": talk(*turns)}),
        "completion": (plain, plain),
        "tools": (with_tools(at, json.dumps), with_tools(at)),
    }


def examples(cfg):
    return [one for split in SPLITS for one in text.data(cfg, split)]


def pairs(found):
    return sorted((list(map(int, one["input_ids"])), list(map(int, one["labels"][1:]))) for one in found)


def compare_with_trl(tmp_path, model, has_tools):
    trl, datasets, transformers = map(require, ("trl", "datasets", "transformers"))
    names, theirs = list(formats(0))[: 3 + has_tools], []
    written = [formats(at)[name][0] for name in names for at in range(5)]
    cfg = configured(write_records(tmp_path / "a.jsonl", written), model=model)
    net, tokenizer = text.model(cfg), transformers.AutoTokenizer.from_pretrained(model)
    for name in names:
        rows = [formats(at)[name][1] for at in range(5)]
        how = {"assistant_only_loss": "messages" in rows[0], "max_length": None, "loss_type": "nll"}
        args = trl.SFTConfig(str(tmp_path), use_cpu=True, bf16=False, **how)
        data = datasets.Dataset.from_list(rows, on_mixed_types="use_json")
        theirs += trl.SFTTrainer(net, args, train_dataset=data, processing_class=tokenizer).train_dataset
    assert pairs(examples(cfg)) == pairs(theirs)


def template(name):
    return files("trl").joinpath(f"chat_templates/{name}.jinja").read_text("utf-8")


FURTHER = [
    ("qwen", "qwen2_5", True),
    ("qwen", "qwen3_5_think", True),
    ("llama2", "phi3", False),
    ("gemma", "gemma4", True),
]


@pytest.mark.parametrize(
    ("family", "name", "has_tools"),
    [
        *(("qwen", "qwen3", True), ("llama3", "llama3_1", True), ("gemma", "gemma3", False)),
        *(pytest.param(*one, marks=pytest.mark.thorough) for one in FURTHER),
    ],
)
def test_tokens_and_masks_are_those_of_trl(tmp_path, family, name, has_tools):
    compare_with_trl(tmp_path, save_model(tmp_path / "m", family, template(name)), has_tools)


@pytest.mark.thorough
def test_they_are_for_a_real_model_too(tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", os.environ["REAL_SSL_CERT_FILE"] or certifi.where())
    huggingface_hub.close_session()  # a client of an earlier test keeps its certificates
    folder = huggingface_hub.snapshot_download(
        "HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=["*.json", "model.safetensors"]
    )
    compare_with_trl(tmp_path, folder, False)


def trained(cfg, example):
    return vocabulary.text_encoder(cfg).tokenizer.decode(
        [at for at in example["labels"].tolist() if at >= 0], False
    )


def test_answers_are_found_in_a_template_that_trl_does_not_know(tmp_path):
    records = [{"messages": talk(f"say yes {at}", "yes", "again", "bad", "more", "no")} for at in range(20)]
    for one in records:
        one["messages"][3]["weight"] = 0
    model = save_model(tmp_path / "m", "qwen", template("qwen3") + "{# changed #}")
    cfg = configured(write_records(tmp_path / "a.jsonl", records), model=model)
    assert trained(cfg, examples(cfg)[0]) == "yes<|im_end|>\n<think>\n\n</think>\n\nno<|im_end|>\n"
    cfg = configured(tmp_path / "a.jsonl", model=model, train_on="all")
    assert trained(cfg, examples(cfg)[0]).startswith("user\nsay yes 0")


def test_the_account_names_each_record_that_is_changed_or_left_out(tmp_path, capsys):
    strict = "{% if messages[0].role != 'user' %}{{ raise_exception('user first') }}{% endif %}" + CHATML
    odd = [
        [{"role": "system", "content": "Be brief."}, *talk("q", "a")],
        talk("q", "a")[::-1],
        with_tools(1)["messages"],
        talk(story(40), "a"),
        talk("q", story(40)),
        talk("q"),
    ]
    file = write_records(tmp_path / "a.jsonl", [*talks(), *({"messages": one} for one in odd)])
    cfg = configured(file, model=save_model(tmp_path / "m", template=strict), context=100)
    said = capsys.readouterr().err
    for line in (
        "1 record (line 41): the template has no system role",
        "left out 1 record (line 42): the chat template rejects it: user first",
        "left out 1 record (line 43): the chat template has no place for its tool calls",
        "left out 1 record (line 44): the answer begins after 100 tokens; `--set context=",
        "1 record (line 45): cut at 100 tokens",
        "left out 1 record (line 46): it has no answer",
        r"given    <|im_start|>user\nWho is number 0?<|im_end|>\n<|im_start|>assistant\n",
        rf"trained  {story(1)}<|im_end|>\n",
    ):
        assert f"  {line}" in said
    assert len(examples(cfg)) == 42
    with pytest.raises(ConfigError, match="begins after 4 tokens"):
        configured(file, model=str(tmp_path / "m"), context=4)


@pytest.mark.parametrize(("config", "is_packed"), [({}, True), (GEMMA3, True), (QWEN35, False)])
def test_a_packed_batch_has_the_loss_and_gradient_of_transformers(tmp_path, monkeypatch, config, is_packed):
    monkeypatch.setattr(packing, "ROW_TOKENS", 100)
    model = save_model(tmp_path / "m", template=CHATML, **config)
    cfg = configured(write_records(tmp_path / "a.jsonl", talks()), model=model, lora=2)
    net, batch = text.model(cfg), packing.collate(examples(cfg)[:5])
    ours, theirs = (
        text.loss(net, batch)[0].mean(),
        net(input_ids=batch["input_ids"], labels=batch["labels"]).loss,
    )
    assert (net.separates_examples, ours.item()) == (is_packed, pytest.approx(theirs.item(), rel=1e-5))
    trainable = [one for one in net.parameters() if one.requires_grad]
    gradients = (torch.autograd.grad(one, trainable) for one in (ours / batch["weight"].mean(), theirs))
    torch.testing.assert_close(*gradients)


def test_shared_conversations_are_the_founders_examples_and_are_learnt(tmp_path):
    file, model = write_records(tmp_path / "a.jsonl", talks()), save_model(tmp_path / "m", template=CHATML)
    own, shared = (configured(file, model=model, data=one, lr=0.01) for one in ("own", "shared"))
    assert pairs(examples(shared)) == pairs(examples(own))
    mean = sum(len(one["labels"]) for one in examples(own)) / 40
    assert Manifest(name="a", task="text", task_config=settings_of(own)).step_tokens == pytest.approx(
        4 * mean, rel=0.05
    )
    setup = Setup(task="text", task_config=settings_of(shared))
    untrained, batch = result.build(setup), packing.collate(list(text.data(own, "test")))
    before = untrained.net(batch["input_ids"], labels=batch["labels"]).loss.item()
    assert untrained.measure().loss == pytest.approx(before, rel=1e-5)
    (engine := InspectedEngine(setup)).perform(Train(20))
    assert text.loss(engine.trainer.net, batch)[0].mean() < before / 2


def test_documents_beside_conversations_are_trained_whole(tmp_path):
    write_records(tmp_path / "set" / "a.jsonl", talks())
    write_story(tmp_path / "set" / "b.txt", lines=60)
    cfg = configured(tmp_path / "set", model=save_model(tmp_path / "m", "gpt2"), context=64)
    assert story(60) + "</s>" in story(60).split()[0] + "".join(
        trained(cfg, one) for one in examples(cfg) if one["labels"][1] >= 0
    )


@pytest.mark.parametrize(
    ("name", "has_model", "asked"),
    [
        ("sharegpt", True, "<s>user: Hi\nassistant:"),
        ("sharegpt", False, "user: Hi\nassistant:"),
        ("completion", True, "<s>Hi"),
    ],
)
def test_try_asks_in_the_form_that_was_trained(tmp_path, monkeypatch, name, has_model, asked):
    monkeypatch.setattr(sampling, "NEW_TOKENS", 2)
    model = (
        save_model(tmp_path / "m", "llama3", CHATML if name == "completion" else None) if has_model else ""
    )
    cfg = configured(
        write_records(tmp_path / "a.jsonl", [formats(at)[name][0] for at in range(40)]), model=model
    )
    net, fed = text.model(cfg), []
    net.model.embed_tokens.register_forward_pre_hook(lambda _, given: fed.append(given[0][0].tolist()))
    sampling.sample(text.task, cfg, net, "Hi")
    assert vocabulary.text_encoder(cfg).tokenizer.decode(fed[0], False) == asked


def test_windows_begin_with_bos_and_the_export_keeps_the_stop_tokens(tmp_path):
    model = save_model(tmp_path / "m", "gemma")
    (tmp_path / "m" / "generation_config.json").write_text('{"eos_token_id": [9, 10], "temperature": 0.5}')
    cfg = configured(write_story(tmp_path / "a.txt"), model=model)
    assert {int(one[0]) for one in examples(cfg)} == {1}
    text.export(text.model(cfg), cfg, "transformers", tmp_path / "out")
    assert json.loads((tmp_path / "out" / "generation_config.json").read_text())["eos_token_id"] == [9, 10, 2]
