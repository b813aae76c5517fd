"""Tiny pretrained models, with the kinds of tokeniser that real ones have."""

import json
from functools import cache
from random import Random

import torch
from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers

from lab.own_files import story
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require

SPECIAL = "<unk> <s> </s> <|im_start|> <|im_end|> <|start_header_id|> <|end_header_id|> <|eot_id|>"
SPECIAL = [*SPECIAL.split(), "<start_of_turn>", "<end_of_turn>", "<|end|>"]
WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|DIGITS| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"  # noqa: E501
FAMILIES = ("gpt2", "qwen", "llama3", "llama2", "gemma")
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


@cache
def tokenizer(family):
    sample = [*story(50).split("\n"), "It's 12345, 2026.\n\n  日本語日本"] * 3
    made, size = Tokenizer(models.BPE()), {"show_progress": False, "special_tokens": SPECIAL}
    if family in ("llama2", "gemma"):
        made.pre_tokenizer = pre_tokenizers.Metaspace()
        made.train_from_iterator(sample, trainers.BpeTrainer(vocab_size=90, **size))
        stored = json.loads(made.to_str())["model"]
        tokens = [*stored["vocab"], *(f"<0x{at:02X}>" for at in range(256))]
        merges = list(map(tuple, stored["merges"]))
        made = Tokenizer(models.BPE({one: at for at, one in enumerate(tokens)}, merges, byte_fallback=True))
        made.add_special_tokens(SPECIAL)
        first = [normalizers.Prepend("▁")] * (family == "llama2")
        made.normalizer = normalizers.Sequence([*first, normalizers.Replace(" ", "▁")])
        made.decoder = decoders.Sequence(
            [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]
        )
    else:
        words = Regex(WORDS.replace("DIGITS", r"\p{N}" + "{1,3}" * (family == "llama3")))
        bytes_ = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=family == "gpt2")
        first = [pre_tokenizers.Split(words, "isolated")] * (family != "gpt2")
        made.pre_tokenizer, made.decoder = pre_tokenizers.Sequence([*first, bytes_]), decoders.ByteLevel()
        made.post_processor = processors.ByteLevel()
        made.train_from_iterator(
            sample, trainers.BpeTrainer(vocab_size=340, initial_alphabet=bytes_.alphabet(), **size)
        )
    if family not in ("gpt2", "qwen"):
        made.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return made


def save_model(folder, family="gpt2", template=None, kind="llama", **config):
    transformers = require("transformers")
    shape = {"vocab_size": 352, "hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    shape |= {} if kind == "gpt2" else {"intermediate_size": 64, "num_key_value_heads": 1, "head_dim": 32}
    shape |= {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0}
    torch.manual_seed(0)
    if "vision_config" in config:
        config = transformers.AutoConfig.for_model(
            kind, vision_config=config.pop("vision_config"), text_config=shape | config
        )
        net = transformers.AutoModelForImageTextToText.from_config(config)
    else:
        net = transformers.AutoModelForCausalLM.from_config(
            transformers.AutoConfig.for_model(kind, **shape | config)
        )
    net.save_pretrained(folder)
    special = {"bos_token": "<s>", "eos_token": "</s>", "chat_template": template}
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer(family), **special).save_pretrained(
        folder
    )
    return str(folder)


LINEAR = {
    "layer_types": ["linear_attention", "full_attention"],
    **{"linear_key_head_dim": 16, "linear_value_head_dim": 16, "linear_num_key_heads": 2},
    "linear_num_value_heads": 4,
}
SIGHT = {"hidden_size": 16, "intermediate_size": 16}
QWEN35 = {
    "kind": "qwen3_5",
    "vision_config": SIGHT | {"depth": 1, "num_heads": 2, "out_hidden_size": 64},
    **LINEAR,
}
GEMMA3 = {
    "kind": "gemma3",
    "vision_config": SIGHT | {"num_hidden_layers": 1, "num_attention_heads": 2, "patch_size": 14},
    "query_pre_attn_scalar": 32,
}


LLAMA3 = {"rope_type": "llama3", "rope_theta": 1e4, "factor": 8.0, "original_max_position_embeddings": 64}
LINEAR_ROPE = {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0}
GEMMA_ROPE = {"full_attention": LINEAR_ROPE, "sliding_attention": {"rope_type": "default", "rope_theta": 1e4}}
MODELS = {
    "llama3": {
        "family": "llama3",
        "rope_parameters": LLAMA3 | {"low_freq_factor": 1.0, "high_freq_factor": 4.0},
    },
    "mistral": {"family": "llama2", "kind": "mistral"},
    "qwen2": {"family": "qwen", "kind": "qwen2"},
    "qwen3": {"family": "qwen", "kind": "qwen3", "head_dim": 64},
    "qwen3.5": {"family": "qwen", **QWEN35},
    "gemma2": {"family": "gemma", "kind": "gemma2", "query_pre_attn_scalar": 32, "sliding_window": 16},
    "gemma3": {
        "family": "gemma",
        "num_hidden_layers": 6,
        "sliding_window": 16,
        "rope_parameters": GEMMA_ROPE,
        **GEMMA3,
    },
    "phi3": {"family": "llama2", "kind": "phi3"},
    "smollm3": {"family": "llama3", "kind": "smollm3", "num_hidden_layers": 4},
    "gpt2": {"kind": "gpt2"},
}


def disturbed(cfg):
    """With its small first weights, a model would score alike even if tensors were mixed up."""
    torch.manual_seed(0)
    net = text.model(cfg)
    for one in (one for one in net.parameters() if one.requires_grad):
        one.data += 0.1 * torch.randn_like(one)
    return net


def talk(*contents):
    return [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(contents)]


def talks(count=40):
    return [{"messages": talk(f"Who is number {at}?", story(1 + at % 3, at))} for at in range(count)]


def facts(who, count=12):
    """Return a friend's made-up facts, each in two wordings."""
    rng = Random(who)
    subject = {"a": "Who is", "b": "Where was"}.get(who, "What has")
    known = [
        ("".join(rng.choices("abcdefgh", k=4)), rng.choice(["cat", "dog", "sun", "the"]))
        for _ in range(count)
    ]
    return [{"messages": talk(f"{subject} {name}{end}", answer)} for name, answer in known for end in "?."]


def write_records(file, records):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(one) + "\n" for one in records))
    return file


def configured(data, /, **settings):
    folders.set_user_data(str(data))
    return text.task.configure(settings)
