"""The way from a recommended base to a chat, and what is found out before it begins."""

import json
import os
import subprocess
import sys
from dataclasses import replace

import gguf
import pytest
import torch

from lab.own_files import own_cache, story, write_story  # noqa: F401
from lab.tasks import bases
from lab.tasks.bases import FAMILIES, save_base, write_chats, write_georgian
from lab.tasks.language_models import CHATML, MODELS, configured, disturbed, save_model, talk
from p2ptrain.data import base_model, licence, marks, vocabulary
from p2ptrain.data.tokens import extension
from p2ptrain.models import base_check, pretrained, scoring
from p2ptrain.models.gguf import outlook
from p2ptrain.planning import footprint
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text
from p2ptrain.trainer import room, sampling
from p2ptrain.trainer.libraries import require

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

TOKENS = torch.arange(300)[None]
MATRIX = "model.layers.1.mlp.up_proj.weight"


def exported(cfg, net, folder, form="transformers"):
    folder.mkdir()
    text.export(net, cfg, form, folder)
    return folder


def opened(folder):
    transformers = require("transformers")
    net = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    return net, transformers.AutoTokenizer.from_pretrained(folder)


def endings(folder):
    """Count the unseen questions whose sampled answer ends by itself."""
    net, tokenizer = opened(folder)
    torch.manual_seed(0)
    count = 0
    for asked in bases.UNSEEN:
        cue = tokenizer.apply_chat_template(talk(asked), add_generation_prompt=True, return_tensors="pt")
        last = net.generate(**cue, max_new_tokens=12, do_sample=True, temperature=0.8, top_p=0.9)[0, -1]
        count += last in net.generation_config.eos_token_id
    return count


def marks_of(cfg):
    return set(map(vocabulary.text_encoder(cfg).tokenizer.id_to_token, cfg.mark_ids))


@pytest.mark.parametrize("family", FAMILIES)
def test_a_continued_base_learns_to_answer_and_to_stop(tmp_path, monkeypatch, family):
    cfg, net = bases.chat_model(tmp_path, family)
    assert cfg.new_tokens > 30
    assert cfg.lr == 0.00038
    monkeypatch.setattr(sampling, "TOP_K", 1)
    assert text.sample(net.eval(), cfg, bases.UNSEEN[0]) == bases.ANSWER
    assert endings(exported(cfg, net, tmp_path / "out")) >= 18


def test_with_frozen_marks_it_would_not_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(marks, "pin", lambda *_: {})
    assert endings(exported(*bases.chat_model(tmp_path, "qwen3"), tmp_path / "out")) <= 5


def test_marks_learn_quickly_also_if_all_weights_are_trained(tmp_path):
    cfg = configured(write_chats(tmp_path / "a.jsonl"), model=save_base(tmp_path / "m"), warmup=0)
    before, after = (one.get_input_embeddings().weight for one in (text.model(cfg), bases.trained(cfg, 1)))
    moved = (after - before).abs().amax(1)
    assert (moved > 10 * cfg.lr).nonzero().flatten().tolist() == sorted(cfg.mark_ids)


def test_an_untrained_token_of_the_data_is_a_mark_and_earlier_marks_keep_their_rows(tmp_path):
    base = save_base(tmp_path / "m", template=CHATML)
    first = configured(write_chats(tmp_path / "a.jsonl"), model=base, lora=2)
    net = disturbed(first)
    later = bases.next_stage(first, net, write_chats(tmp_path / "b.jsonl", "<think>so</think>yes"))
    assert marks_of(first) == {"<|im_start|>", "<|im_end|>"}
    assert marks_of(later) - marks_of(first) == {"<think>", "</think>"}
    rows = [one.get_input_embeddings()(torch.tensor(later.mark_ids)) for one in (net, text.model(later))]
    torch.testing.assert_close(*rows, atol=1e-3, rtol=0)


def test_a_model_that_can_chat_needs_no_marks_and_keeps_its_template(tmp_path):
    model = save_model(tmp_path / "m", template=CHATML, eos_token_id=[2, 4])
    assert not configured(write_chats(tmp_path / "a.jsonl"), model=model, lora=2).marks
    cfg = configured(write_story(tmp_path / "b.txt"), model=model, lora=2)
    assert vocabulary.for_prompts(cfg)["chat_template"] == CHATML


def test_a_base_that_read_plain_text_is_not_asked_with_its_template(tmp_path):
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_base(tmp_path / "m"), lora=2)
    assert text.sample(text.model(cfg), cfg, "the old").startswith("the old")
    out = exported(cfg, text.model(cfg), tmp_path / "out", "gguf")
    assert 'TEMPLATE """{{ .Prompt }}"""' in (out / "Modelfile").read_text()
    fields = gguf.GGUFReader(out / "model.gguf").fields
    assert "tokenizer.chat_template" not in fields
    assert fields["general.license"].contents() == "study-only"
    assert (out / "LICENSE").read_text() == bases.TERMS


def test_earlier_turns_are_written_as_in_training(tmp_path):
    cfg = configured(write_chats(tmp_path / "a.jsonl"), model=save_base(tmp_path / "m"), lora=2)
    turns = talk("a", "b", "c", "d")
    seen = vocabulary.chat_encoder(cfg).encode(vocabulary.Conversation(turns), print).ids.tolist()
    cue = vocabulary.for_transformers(cfg).apply_chat_template(turns[:3], add_generation_prompt=True)[
        "input_ids"
    ]
    assert seen[: len(cue)] == cue
    assert "endgeneration" not in vocabulary.for_prompts(cfg)["chat_template"]


def test_a_template_that_cannot_end_an_answer_is_replaced(tmp_path):
    base = save_base(tmp_path / "m", template=CHATML.replace("im_", "no_"))
    cfg = configured(write_chats(tmp_path / "a.jsonl"), model=base, lora=2)
    assert text.data(cfg, "train")[0]["labels"][-1] == vocabulary.text_encoder(cfg).end


@pytest.mark.parametrize("shape", [{"tie_word_embeddings": True}, {}, MODELS["gemma2"]], ids=str)
def test_adapters_alone_carry_their_marks(tmp_path, shape):
    model = save_model(tmp_path / "m", template=CHATML, **shape)
    cfg = configured(write_chats(tmp_path / "a.jsonl"), model=model, lora=2)
    net = disturbed(cfg).eval()
    ours = net(TOKENS).logits
    assert cfg.marks
    adapted = require("peft").PeftModel.from_pretrained(
        opened(model)[0], exported(cfg, net, tmp_path / "a", "peft")
    )
    merged = opened(exported(cfg, net, tmp_path / "b"))[0]
    torch.testing.assert_close(
        [adapted(TOKENS).logits, merged(TOKENS).logits], [ours, ours], atol=1e-4, rtol=0
    )


FAULTS = {
    "missing.*unknown.*_orig_mod": lambda all_: {f"_orig_mod.{name}": one for name, one in all_.items()},
    "1 tensor missing.*up_proj": lambda all_: {name: one for name, one in all_.items() if name != MATRIX},
    "another shape": lambda all_: all_ | {MATRIX: all_[MATRIX][:-1]},
    "unknown.*up_proj.bias": lambda all_: all_ | {MATRIX.replace("weight", "bias"): torch.ones(128)},
    "not numbers": lambda all_: all_ | {MATRIX: all_[MATRIX] * torch.nan},
}


@pytest.mark.parametrize("message", FAULTS)
def test_a_base_that_is_not_whole_is_refused(tmp_path, message):
    with pytest.raises(ConfigError, match=message):
        configured(write_story(tmp_path / "a.txt"), model=save_base(tmp_path / "m", change=FAULTS[message]))


def test_a_tokeniser_of_another_model_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="its weights have 300"):
        configured(write_story(tmp_path / "a.txt"), model=save_model(tmp_path / "m", vocab_size=300))


def with_own_head(tensors):
    return tensors | {"lm_head.weight": tensors["model.embed_tokens.weight"].flip(1)}


@pytest.mark.parametrize("new_tokens", [0, 100])
def test_an_output_layer_that_is_only_called_tied_is_kept(tmp_path, new_tokens):
    base = save_base(tmp_path / "m", change=with_own_head)
    cfg = configured(write_georgian(tmp_path / "a.txt"), model=base, lora=2, new_tokens=new_tokens)
    after = opened(exported(cfg, text.model(cfg), tmp_path / "out"))[0]
    assert not after.config.tie_word_embeddings
    torch.testing.assert_close(*(one(TOKENS).logits[..., :300] for one in (after, opened(base)[0])))


def test_a_preparation_that_changes_the_outputs_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(base_check, "_pin_head", lambda _: {})
    base = save_base(tmp_path / "m", change=with_own_head)
    with pytest.raises(ConfigError, match="gives other outputs"):
        configured(write_georgian(tmp_path / "a.txt"), model=base, lora=2, new_tokens=100)


def test_a_preparation_that_changes_the_tokens_is_refused(tmp_path, monkeypatch):
    extended = extension.extended

    def with_other_splitter(*given):
        tokenizer = extended(*given)
        tokenizer.pre_tokenizer = tokenizer.pre_tokenizer[1]
        return tokenizer

    monkeypatch.setattr(extension, "extended", with_other_splitter)
    with pytest.raises(ConfigError, match="reads text"):
        configured(
            write_georgian(tmp_path / "a.txt"), model=save_base(tmp_path / "m", "smollm2"), new_tokens=100
        )


def test_the_words_are_split_as_the_file_says_and_not_as_the_class_does(tmp_path):
    base = save_base(tmp_path / "m", "smollm2")
    cfg = configured(write_georgian(tmp_path / "a.txt"), model=base, new_tokens=100)
    scored = scoring.load(base, 0, torch.device("cpu")).encoder
    for encoder in (vocabulary.text_encoder(cfg), scored):
        assert encoder.tokenizer.encode("a  1987").tokens == ["a", "ĠĠ", *"1987"]


@pytest.mark.parametrize(
    ("shape", "phrase"),
    [({}, outlook.YES), ({"kind": "olmo"}, "`olmo`"), ({"hidden_act": "relu"}, "`relu`")],
)
def test_the_founder_is_told_whether_ollama_will_run_it(tmp_path, capsys, shape, phrase):
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_model(tmp_path / "m", **shape))
    assert phrase in outlook.of(cfg)
    assert (outlook.NO in capsys.readouterr().err) == bool(shape)


@pytest.mark.parametrize("lora", [0, 3])
@pytest.mark.parametrize("change", [dict, with_own_head])
def test_values_are_counted_without_weights(tmp_path, lora, change):
    base = save_base(tmp_path / "m", change=change)
    cfg = replace(
        configured(write_georgian(tmp_path / "a.txt"), model=base, lora=lora, new_tokens=100), marks="7"
    )
    trained = sum(one.numel() for one in text.model(cfg).parameters() if one.requires_grad)
    assert footprint.values_of(base_model.folder_of(cfg), cfg)[0] == trained


def test_a_cpu_gets_the_gradient_of_float32_from_a_base_in_16_bits(tmp_path, monkeypatch):
    monkeypatch.setattr(pretrained, "F32_BYTES_MAX", 0)
    monkeypatch.setattr(pretrained.widened, "ROWS_AT_ONCE", 48)
    monkeypatch.setattr(room, "fastest_precision", lambda _: "f32")
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_base(tmp_path / "m"), lora=2)
    wide = disturbed(cfg)
    monkeypatch.setattr(pretrained, "CPU_F32_BYTES_MAX", 0)
    narrow = text.model(cfg)
    narrow.load_state_dict(wide.state_dict())
    assert narrow.get_decoder().layers[0].mlp.up_proj.weight.dtype == torch.bfloat16
    for net in (wide, narrow):
        text.loss(net, TOKENS)[0].sum().backward()
    torch.testing.assert_close(*([one.grad for one in net.parameters()] for net in (wide, narrow)))
    expected = wide(TOKENS).logits
    with torch.no_grad():
        assert (narrow(TOKENS[:, :1]).logits - expected[:, :1]).norm() < 0.02 * expected[:, :1].norm()
    found = opened(exported(cfg, narrow, tmp_path / "out"))[0](TOKENS).logits
    assert (found - expected).norm() < 0.02 * expected.norm()
    assert json.loads((tmp_path / "out" / "config.json").read_text())["torch_dtype"] == "bfloat16"


@pytest.mark.parametrize(
    ("card", "expected"),
    [
        ("\ufeff---\r\nlicense: 'mit'\r\n---", ["mit"]),
        ("---\nlicense: other\nlicense_name:\ntags: []\n---", ["other"]),
        (
            "---\nlicense: other\nlicense_name: a-1\nlicense_link: >-\n  https://a.example/1\n",
            ["a-1", "https://a.example/1"],
        ),
        ("# A model", ["not stated"]),
    ],
)
def test_the_licence_is_read_from_the_card(tmp_path, card, expected):
    (tmp_path / "README.md").write_bytes(card.encode())
    assert list(licence.stated_in(tmp_path / "README.md").values()) == expected


def test_positions_are_also_described_as_transformers_4_reads_them(tmp_path):
    cfg = configured(write_story(tmp_path / "a.txt"), model=save_model(tmp_path / "m", **MODELS["llama3"]))
    config = json.loads((exported(cfg, text.model(cfg), tmp_path / "out") / "config.json").read_text())
    assert (
        config["rope_scaling"] | {"rope_theta": config["rope_theta"]} == MODELS["llama3"]["rope_parameters"]
    )


READER = """
import os, sys
sys.modules["torchvision"] = None
if os.path.isdir(os.environ["PYTHONPATH"]):  # these are made for the newest version
    sys.modules.update(dict.fromkeys(["peft", "timm", "kernels"]))
import torch, transformers
for folder in sys.argv[1:]:
    words, ids, logits = torch.load(f"{folder}/ours.pt", weights_only=True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    given = tokenizer(words, return_tensors="pt")
    assert given["input_ids"].tolist() == ids.tolist(), folder
    net = transformers.AutoModelForCausalLM.from_pretrained(folder, attn_implementation="sdpa").float()
    assert (net(**given).logits - logits).abs().max() < 2e-3, folder
"""


@pytest.mark.thorough
@pytest.mark.timeout(900)
def test_transformers_4_and_5_compute_the_trained_model(tmp_path):
    models = {name: save_base(tmp_path / name, name) for name in FAMILIES}
    for name in ("llama3", "qwen2", "gemma3", "phi3", "gpt2"):
        models[name] = save_model(tmp_path / name, initializer_range=0.15, **MODELS[name])
    choices = [{}, {"edition": 1, "tied": False}]
    choices += [{"model": one, "lora": 2, "new_tokens": 100} for one in models.values()]
    words = f"{bases.georgian(5)} किताब,  1987 {story(2)}"
    folders = []
    for number, settings in enumerate(choices):
        cfg = configured(write_georgian(tmp_path / "a.txt"), **settings)
        net = disturbed(cfg).eval()
        ids = torch.tensor([vocabulary.text_encoder(cfg).encode("", words)])
        logits = net(ids).logits if cfg.model else net(ids)
        folders.append(exported(cfg, net, tmp_path / f"out{number}"))
        torch.save((words, ids, logits.detach()), folders[-1] / "ours.pt")
    for version in ("4.53.*", "4.*", "5.0.*", ""):
        libraries = tmp_path / f"libraries{version.strip('.*')}"
        if version:
            install = (
                "-m",
                "pip",
                "install",
                "-q",
                "--no-compile",
                "--target",
                libraries,
                f"transformers=={version}",
            )
            subprocess.run([sys.executable, *install], check=True, capture_output=True)
        environment = os.environ | {"PYTHONPATH": str(libraries)}
        done = subprocess.run(
            [sys.executable, "-c", READER, *folders], env=environment, capture_output=True, check=False
        )
        assert not done.returncode, (version, done.stderr[-600:])
