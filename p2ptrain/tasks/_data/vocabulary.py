"""A swarm's tokeniser, special tokens and chat template, for training, `try` and `export` alike."""

import importlib.util
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2ptrain.protocol.manifest import Settings
from p2ptrain.tasks._data.config import Config
from p2ptrain.tasks._data.records.kinds import BadRecordError, Conversation
from p2ptrain.tasks._data.records.plain import END_TOKEN, PLAIN
from p2ptrain.tasks._data.shards.text import Survey
from p2ptrain.tasks._data.tokens import extension
from p2ptrain.tasks._data.tokens.corpus import read_tokenizer
from p2ptrain.tasks._data.tokens.encoder import TextEncoder
from p2ptrain.tasks._data.tokens.template import ChatEncoder, render
from p2ptrain.tasks.models._new_tokens import NewTokens
from p2ptrain.tasks.models.pretrained import tokenizer_settings
from p2ptrain.tasks.own_files import hub, notify
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.libraries import require

PROBE = "It's 2026,  12345 é 日本\n\n  x\t1  2"


def tokenizer_file(cfg: Config) -> Path:
    return swarm_files.current().get(cfg.schema, "the swarm's tokeniser")


def _special_tokens(cfg: Config) -> dict[str, str]:
    if not cfg.model:
        return dict.fromkeys(("bos_token", "eos_token"), END_TOKEN)
    found = tokenizer_settings(folder := hub.folder_of(cfg))
    if "chat_template" not in found and not cfg.has_first_reader:  # it may have several, by name
        named = hub.read_json(folder / "tokenizer_config.json").get("chat_template") or ()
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
    """Return the special tokens, and the template if the model is asked with one."""
    found = dict(_special_tokens(cfg))
    form = form or cfg.form
    if form == "conversation" and "chat_template" not in found:
        encoder = text_encoder(cfg)
        if encoder.begin:
            found["bos_token"] = str(encoder.tokenizer.id_to_token(encoder.begin[0]))
        begin = "{{ bos_token }}" if encoder.begin else ""
        found["chat_template"] = begin + PLAIN
    return {name: one for name, one in found.items() if (name, form) != ("chat_template", "completion")}


def chat_encoder(cfg: Config) -> ChatEncoder:
    marked = cfg.template and swarm_files.current().get_json(cfg.template, "the chat template", str)
    return ChatEncoder(
        text_encoder(cfg), settings(cfg, "conversation"), marked, trains_all=cfg.train_on == "all"
    )


def end_of_turn(cfg: Config) -> int | None:
    """Return the added token with which the chat template ends an answer, if it has one."""
    special = settings(cfg)
    answer = "p2ptrainAnswer"
    if "chat_template" not in special:
        return None
    talk = Conversation([{"role": "user", "content": "?"}, {"role": "assistant", "content": answer}])
    try:
        text = render(special.pop("chat_template"), special, talk)[0]
    except BadRecordError:
        return None
    tokenizer = text_encoder(cfg).tokenizer
    added = tokenizer.get_added_tokens_decoder()
    after = tokenizer.encode(text.partition(answer)[2], add_special_tokens=False).ids
    return next((one for one in after if one in added and added[one].content.strip()), None)


def for_transformers(cfg: Config) -> Any:
    fast = require("transformers").PreTrainedTokenizerFast
    return fast(tokenizer_object=text_encoder(cfg).tokenizer, **settings(cfg))


def pin_tokenizer(cfg: Config) -> str:
    """Return the reference of a model's tokeniser. transformers' class for it may differ from its file."""
    folder = hub.folder_of(cfg)
    if not cfg.has_first_reader and "tokenizer_class" in hub.read_json(folder / "tokenizer_config.json"):
        with suppress(ValueError, TypeError, KeyError, OSError, ImportError, AttributeError):
            load = require("transformers").AutoTokenizer.from_pretrained
            built = load(folder, trust_remote_code=False, local_files_only=True).backend_tokenizer
            stored = read_tokenizer(folder / "tokenizer.json")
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
        notify("the tokeniser stays as it is: new tokens would save little on this text")
        return {"new_tokens": 0}
    count = found.tokenizer.get_vocab_size() - base.get_vocab_size()
    notify(f"added {count:,} tokens to the tokeniser, so the text takes {100 * found.ratio:.0f} % as many")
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
        and "chat_template" in _special_tokens(cfg)
        and importlib.util.find_spec("trl")
    ):
        find = require("trl.chat_template_utils").get_training_chat_template
        with suppress(ValueError, TypeError):  # it does not know the template, or is an older version
            if marked := find(for_transformers(cfg), require_prefix_preservation=False):
                return {"template": swarm_files.current().put_json(marked)}
    return {}
