"""Tells Ollama how to ask a model. It takes Go templates, so one is derived from the Jinja one."""

import json
import re

from p2ptrain.data.records.kinds import BadRecordError, Conversation
from p2ptrain.data.records.plain import PLAIN, as_document
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.data.tokens.template import render
from p2ptrain.models.gguf.vocabulary import Vocabulary

CONTENT = "p2ptrainContent"
"""Stands for each message's text."""


_THINKING = "{{ if and $last .Thinking }}<think>{{ .Thinking }}</think>{{ end }}"
"""Tells Ollama the tags around a model's reasoning. Without it, they would be shown before every answer."""


def lines(vocabulary: Vocabulary) -> list[str]:
    stops = [f'PARAMETER stop "{one}"' for one in vocabulary.stops if re.fullmatch(r'[^"\s]+', one)]
    try:
        template = _template(vocabulary) if "chat_template" in vocabulary.settings else "{{ .Prompt }}"
    except BadRecordError as error:
        notify(f"the Modelfile has no TEMPLATE, so Ollama will choose one: {error}")
        return stops
    return [f'TEMPLATE """{template}"""', *stops]


def licence(terms: str) -> str:
    """Return the command that carries a licence's text. Three quotes in it would end the text."""
    text = re.sub('"{3,}', '"', "\n".join("".join(filter(_is_shown, one)) for one in terms.splitlines()))
    return f'LICENSE """\n{text}\n"""'


def _is_shown(letter: str) -> bool:
    return letter.isprintable() or letter in "\t\xa0"


def version_note(architecture: str, vocabulary: Vocabulary) -> str:
    """Name the Ollama that is needed, if older ones tokenise otherwise than training did.

    Before 0.30, Ollama ran these architectures with code of its own, which ignores the file's word splitter
    (`model/models/qwen3` and `qwen3next` in its source). Its copy of llama.cpp did not know Qwen 3.5's.
    """
    is_ignored = architecture in ("qwen3", "qwen35") and vocabulary.splitter != "qwen2"
    if not (is_ignored or vocabulary.splitter == "qwen35"):
        return ""
    return "This model needs Ollama 0.30 or newer. Older ones split some words otherwise than training did."


def _template(vocabulary: Vocabulary) -> str:
    start, asked, answered, cue = _between(vocabulary, "user", "assistant", "user")
    try:
        before, after, _ = _between(vocabulary, "system", "user")
    except BadRecordError:  # as in training
        before, after = start, _literal("\n\n")
    thinks = "</think>" in vocabulary.settings["chat_template"]
    return "".join(
        [
            *("{{ if .System }}", before, "{{ .System }}", after, "{{ else }}", start, "{{ end }}"),
            "{{ range $i, $_ := .Messages }}{{ $last := eq (len (slice $.Messages $i)) 1 }}",
            *('{{ if eq .Role "user" }}{{ .Content }}{{ if $last }}', cue, "{{ else }}", asked, "{{ end }}"),
            *('{{ else if eq .Role "assistant" }}', _THINKING * thinks),
            *("{{ .Content }}{{ if not $last }}", answered, "{{ end }}"),
            "{{ end }}{{ end }}",
        ]
    )


def _between(vocabulary: Vocabulary, *roles: str) -> list[str]:
    """Return what surrounds these messages, up to the cue for an answer. Ollama adds BOS by itself."""
    talk, special = (
        Conversation([{"role": one, "content": CONTENT} for one in roles]),
        dict(vocabulary.settings),
    )
    template = special.pop("chat_template")
    if template == PLAIN:  # a model from scratch needs no transformers
        text = as_document(talk, asks=True, end=special["eos_token"])
    else:
        text = render(template, special, talk, asks=True)[0]
    if len(parts := text.removeprefix(vocabulary.begin).split(CONTENT)) != len(roles) + 1:
        raise BadRecordError("the chat template skips or repeats messages")
    return list(map(_literal, parts))


def _literal(text: str) -> str:
    """Quote text as a literal of Ollama's template language.

    The template is the founder's text, and must not add commands to the Modelfile.
    """
    return "{{ " + json.dumps(text, ensure_ascii=False) + " }}" if text else ""
