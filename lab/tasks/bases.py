"""A tiny stand-in for each family of bases that the plan recommends, with the traits of the real ones.

Both are tied and in bfloat16, with a config as transformers 4 wrote it. Both have ChatML's marks, which were
never trained and so share one embedding.

smollm2  has its special tokens first, and no template. Its file splits digits, but its class does not.
qwen3    has them after the vocabulary, and then rows to spare. Its template writes an empty `<think>`.
"""

import json
from functools import cache
from random import Random

import safetensors.torch
import torch
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers

from lab.own_files import story
from lab.tasks.language_models import WORDS, configured, talk, write_records
from lab.trainer.helpers import InspectedEngine
from p2ptrain.models import start
from p2ptrain.operations.swarms.stages import OF_THE_MODEL
from p2ptrain.protocol.effects import Train
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import settings_of

FAMILIES = ("smollm2", "qwen3")
END = "<|endoftext|>"
SPECIAL = [END, "<|im_start|>", "<|im_end|>", *(f"<|unused{at}|>" for at in range(12))]
TERMS = 'For study only."""\nSYSTEM is a word of these terms.\n'

ANSWER = "the cat"


def georgian(words=3000, seed=0):
    return " ".join(Random(seed).choices(["კატა", "ძაღლი", "სახლი", "წიგნი", "მზე", "და", "არის."], k=words))


QUESTIONS = list(dict.fromkeys(georgian(3 + at % 3, at) for at in range(300)))
UNSEEN = QUESTIONS[:20]


def tokenizer_of(family):
    is_qwen = family == "qwen3"
    made = Tokenizer(models.BPE())
    bytes_ = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not is_qwen)
    words = pre_tokenizers.Split(Regex(WORDS.replace("DIGITS", r"\p{N}")), "isolated")
    made.pre_tokenizer = pre_tokenizers.Sequence([words if is_qwen else pre_tokenizers.Digits(True), bytes_])
    made.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=340,
        initial_alphabet=bytes_.alphabet(),
        special_tokens=[] if is_qwen else SPECIAL,
        show_progress=False,
    )
    made.train_from_iterator([story(50), *["user", "assistant", "  ", "\n\n"] * 50], trainer)
    if is_qwen:
        made.normalizer = normalizers.NFC()
        made.add_special_tokens(SPECIAL)
        made.add_tokens(["<think>", "</think>"])
    return made


def config_of(family, tokenizer):
    is_qwen = family == "qwen3"
    return {
        "architectures": ["Qwen3ForCausalLM" if is_qwen else "LlamaForCausalLM"],
        "model_type": "qwen3" if is_qwen else "llama",
        "vocab_size": tokenizer.get_vocab_size() + 24 * is_qwen,
        "hidden_size": 64,
        "intermediate_size": 128,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "head_dim": 64 if is_qwen else 32,
        "max_position_embeddings": 8192,
        "rope_theta": 1e6 if is_qwen else 1e5,
        "rope_scaling": None,
        "tie_word_embeddings": True,
        "torch_dtype": "bfloat16",
        "bos_token_id": tokenizer.token_to_id(END),
        "eos_token_id": tokenizer.token_to_id(END),
    }


@cache
@torch.enable_grad()
def _pretrained(family):
    transformers = require("transformers")
    tokenizer = tokenizer_of(family)
    config = transformers.AutoConfig.for_model(**config_of(family, tokenizer))
    torch.manual_seed(0)
    net = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    ids = torch.tensor(
        tokenizer.encode(END.join(f"{story(1, at)}\n\n{story(1, -at)}" for at in range(200))).ids
    )
    optimizer = torch.optim.AdamW(net.parameters(), 0.01)
    for _ in range(60):
        rows = torch.stack([ids[at : at + 32] for at in torch.randint(len(ids) - 32, (4,))])
        net(rows, labels=rows).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    table = net.get_input_embeddings().weight.data
    marks = [at for at, one in tokenizer.get_added_tokens_decoder().items() if one.content != END]
    untrained = [*marks, *range(tokenizer.get_vocab_size(), len(table))]
    table[untrained] = table[untrained].mean(0)
    return tokenizer, {name: one.detach().bfloat16() for name, one in net.named_parameters()}


def save_base(folder, family="qwen3", change=dict, template=None, **config):
    """`change` gets the tensors, and returns those to save."""
    tokenizer, tensors = _pretrained(family)
    folder.mkdir(parents=True)
    safetensors.torch.save_file(change(tensors), folder / "model.safetensors", {"format": "pt"})
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "GPT2Tokenizer", "eos_token": END}
    if family == "qwen3":
        template = template or require("trl.chat_template_utils").qwen3_chat_template
        settings |= {"tokenizer_class": "Qwen2Tokenizer", "chat_template": template}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "config.json").write_text(json.dumps(config_of(family, tokenizer) | config))
    (folder / "README.md").write_text("---\nlicense: other\nlicense_name: study-only\n---\n")
    (folder / "LICENSE").write_text(TERMS)
    return str(folder)


def write_georgian(file):
    file.write_text("\n".join(f"{georgian(10, at)} 1987" for at in range(300)), "utf-8")
    return file


def write_chats(file, answer=ANSWER):
    return write_records(file, [{"messages": talk(asked, answer)} for asked in QUESTIONS[len(UNSEEN) :]])


def trained(cfg, steps):
    engine = InspectedEngine(Setup(task="text", task_config=settings_of(cfg), steps=steps, costs=False))
    engine.perform(Train(steps))
    return engine.trainer.net


def next_stage(cfg, net, data, **settings):
    kept = {name: one for name, one in settings_of(cfg).items() if name in (*OF_THE_MODEL, "recipe")}
    return configured(data, **kept, **settings, start=start.save(net, cfg.schema))


def chat_model(folder, family, lora=64):
    """Continue a base on Georgian, then train it on chats. Return its settings and the model."""
    base = save_base(folder / "base", family)
    settings = {"recipe": "continue", "lora": lora, "new_tokens": 100, "context": 32}
    first = configured(write_georgian(folder / "a.txt"), model=base, **settings)
    chat_format = "chatml" if family == "smollm2" else ""
    cfg = next_stage(first, trained(first, 30), write_chats(folder / "b.jsonl"), chat_format=chat_format)
    return cfg, trained(cfg, 200)
