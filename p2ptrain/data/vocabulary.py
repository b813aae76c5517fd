"""A swarm's tokeniser, special tokens and chat template, for training, `try` and `export` alike."""

import importlib.util
import re
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from p2ptrain.data import base_model
from p2ptrain.data.base_config import config_of, tokenizer_settings
from p2ptrain.data.config import Config
from p2ptrain.data.records.kinds import BadRecordError, Conversation
from p2ptrain.data.records.plain import END_TOKEN, PLAIN
from p2ptrain.data.shards.text import Survey
from p2ptrain.data.sources.reading_report import detail, notify
from p2ptrain.data.tokens import extension
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.data.tokens.extension import NewTokens
from p2ptrain.data.tokens.template import ChatEncoder, render
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.libraries import require

PROBE = "It's 2026,  12345 é 日本\n\n  x\t1  2"

CHATML_MARKS = ("<|im_start|>", "<|im_end|>")
CHATML = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message.role + '\\n' + message.content + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)

_ANSWER = "p2ptrainAnswer"


def tokenizer_file(cfg: Config) -> Path:
    return swarm_files.current().get(cfg.schema, "the swarm's tokeniser")


def _special_tokens(cfg: Config) -> dict[str, str]:
    if not cfg.model:
        return dict.fromkeys(("bos_token", "eos_token"), END_TOKEN)
    found = tokenizer_settings(folder := base_model.folder_of(cfg))
    if "chat_template" not in found:
        # It may have several, by name.
        named = base_model.read_json(folder / "tokenizer_config.json").get("chat_template") or ()
        usual = (one for one in named if isinstance(one, dict) and one.get("name") == "default")
        if chosen := next(usual, None):
            return found | {"chat_template": str(chosen.get("template"))}
    return found


def text_encoder(cfg: Config) -> TextEncoder:
    return _text_encoder(tokenizer_file(cfg), _special_tokens(cfg)["eos_token"])


@lru_cache(maxsize=2)
def _text_encoder(file: Path, end: str) -> TextEncoder:
    return TextEncoder(read_tokenizer(file), end)


def settings(cfg: Config, form: str = "") -> dict[str, str]:
    """Return the special tokens, and the template if the model is asked with one.

    After plain text, only a model that could chat before is. A base may have a template that it never saw.
    """
    found = dict(_special_tokens(cfg))
    own = found.pop("chat_template", "")
    form = form or cfg.form
    if form != "conversation":
        return found | ({"chat_template": own} if not form and is_chat_model(cfg) else {})
    if own and cfg.chat_format in ("", "own"):
        return found | {"chat_template": own}
    encoder = text_encoder(cfg)
    if encoder.begin:
        found["bos_token"] = str(encoder.tokenizer.id_to_token(encoder.begin[0]))
    begin = "{{ bos_token }}" if encoder.begin else ""
    return found | {"chat_template": begin + (CHATML if cfg.chat_format == "chatml" else PLAIN)}


def for_prompts(cfg: Config) -> dict[str, str]:
    """Return `settings` for `try` and exports.

    A base that learnt its marks here knows only TRL's version of its template, which may write earlier turns
    otherwise. Its tags around answers are replaced, since only transformers reads them.
    """
    if not (cfg.template and cfg.marks and cfg.train_on == "answers") or is_chat_model(cfg):
        return settings(cfg)
    marked = swarm_files.current().get_json(cfg.template, "the chat template", str)
    for tag, neutral in (("generation", "if true"), ("endgeneration", "endif")):
        marked = re.sub(rf"(?<=\{{%)(-?)\s*{tag}\s*(?=-?%\}})", rf"\1 {neutral} ", marked)
    return settings(cfg) | {"chat_template": marked}


def is_chat_model(cfg: Config) -> bool:
    """Return whether the base knows its template: it stops at the token with which that ends an answer."""
    special = _special_tokens(cfg)
    if "chat_template" not in special:
        return False
    end = _end_of_turn(cfg, special)
    if end is None:
        return cfg.recipe != "continue"
    stops: list[Any] = [text_encoder(cfg).end]
    for name in ("config.json", base_model.GENERATION):
        named = base_model.read_json(base_model.folder_of(cfg) / name).get("eos_token_id")
        stops += named if isinstance(named, list) else [named]
    return end in stops and end not in cfg.mark_ids


def chat_encoder(cfg: Config) -> ChatEncoder:
    marked = cfg.template and swarm_files.current().get_json(cfg.template, "the chat template", str)
    return ChatEncoder(
        text_encoder(cfg), settings(cfg, "conversation"), marked, trains_all=cfg.train_on == "all"
    )


def end_of_turn(cfg: Config) -> int | None:
    """Return the added token with which the chat template ends an answer, if it has one."""
    return _end_of_turn(cfg, settings(cfg))


def _end_of_turn(cfg: Config, special: dict[str, str]) -> int | None:
    tokenizer = text_encoder(cfg).tokenizer
    added = tokenizer.get_added_tokens_decoder()
    after = tokenizer.encode(short_chat(special).partition(_ANSWER)[2], add_special_tokens=False).ids
    return next((one for one in after if one in added and added[one].content.strip()), None)


def short_chat(special: dict[str, str]) -> str:
    """Write a question and its answer with the template in `settings`; "" if there is none that can."""
    tokens = dict(special)
    template = tokens.pop("chat_template", "")
    talk = Conversation([{"role": "user", "content": "?"}, {"role": "assistant", "content": _ANSWER}])
    try:
        return template and render(template, tokens, talk)[0]
    except BadRecordError:
        return ""


def for_transformers(cfg: Config) -> Any:
    fast = require("transformers").PreTrainedTokenizerFast
    return fast(tokenizer_object=text_encoder(cfg).tokenizer, **for_prompts(cfg))


def file_is_right(stored: Tokenizer, model_type: str) -> bool:
    """Return whether a `tokenizer.json` counts, rather than what transformers 5 builds from its class.

    Models borrow classes, so SmolLM2 would get GPT-2's way to split words. But the classes mend files that
    were converted from SentencePiece, and transformers lists Qwen 3.5's tokeniser as wrongly described.
    """
    return extension.is_extensible(stored) and not model_type.startswith("qwen3_5")


def pin_tokenizer(cfg: Config) -> str:
    """Return the reference of a model's tokeniser."""
    folder = base_model.folder_of(cfg)
    stored = read_tokenizer(folder / "tokenizer.json")
    has_class = "tokenizer_class" in base_model.read_json(folder / "tokenizer_config.json")
    if has_class and not file_is_right(stored, str(config_of(folder)["model_type"])):
        with suppress(ValueError, TypeError, KeyError, OSError, ImportError, AttributeError):
            load = require("transformers").AutoTokenizer.from_pretrained
            built = load(folder, trust_remote_code=False, local_files_only=True).backend_tokenizer
            end = _special_tokens(cfg)["eos_token"]
            ids, others = (one.encode(f"{PROBE}{end}{PROBE}").ids for one in (built, stored))
            if ids != others and built.decode(built.encode(PROBE).ids) == PROBE:
                return swarm_files.current().put([built.to_str().encode()])
    return swarm_files.reference_of(swarm_files.pieces_of(folder / "tokenizer.json"))


def pin_extended(cfg: Config, survey: Survey) -> Settings:
    """Extend the pinned tokeniser for the sources on which it wastes tokens, and pin the result."""
    base = read_tokenizer(tokenizer_file(cfg))
    if not extension.is_extensible(base):
        notify("the tokeniser stays as it is: only one that merges pairs of bytes can be extended")
        return {"new_tokens": 0}
    found = extension.for_texts(base, [one.survey.sample for one in survey.sources], cfg.new_tokens)
    if found is None:
        detail("the tokeniser stays as it is: new tokens would save little on this text")
        return {"new_tokens": 0}
    count = found.tokenizer.get_vocab_size() - base.get_vocab_size()
    detail(f"added {count:,} tokens to the tokeniser, so the text takes {100 * found.ratio:.0f} % as many")
    return {"schema": swarm_files.current().put([found.tokenizer.to_str().encode()]), "new_tokens": count}


def new_tokens(cfg: Config) -> NewTokens | None:
    if not cfg.new_tokens:
        return None
    tokenizer = text_encoder(cfg).tokenizer
    first = extension.first_free_id(tokenizer) - cfg.new_tokens
    return NewTokens(first, extension.pieces(tokenizer, cfg.new_tokens))


def pin_template(cfg: Config) -> dict[str, str]:
    """Pin TRL's version of the template, if it has one, so that members need not have the same TRL."""
    if (
        cfg.form == "conversation"
        and cfg.chat_format in ("", "own")
        and "chat_template" in _special_tokens(cfg)
        and importlib.util.find_spec("trl")
    ):
        find = require("trl.chat_template_utils").get_training_chat_template
        with suppress(ValueError, TypeError):  # it does not know the template, or is an older version
            if marked := find(for_transformers(cfg), require_prefix_preservation=False):
                return {"template": swarm_files.current().put_json(marked)}
    return {}
