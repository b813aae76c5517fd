"""Turns a conversation into tokens with the model's chat template, and finds those that are trained.

The result is that of TRL's `SFTTrainer`: with `assistant_only_loss` for messages, and with its defaults for a
prompt and a completion.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from p2ptrain.data.records.kinds import BadRecordError, Completion, Conversation, Message
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.protocol.types import clean
from p2ptrain.trainer.libraries import require

MARKS_ANSWERS = re.compile(r"\{%-?\s*generation\s*-?%\}")
WORD = re.compile(r"[A-Za-z0-9]+|\w")

Spans = list[tuple[int, int]]
Note = Callable[[str], None]


class Tokenised(NamedTuple):
    """Token ids, and for each whether it is trained."""

    ids: Any
    is_trained: Any


@cache
def _renderer() -> Any:
    return require("transformers.utils.chat_template_utils").render_jinja_template


def render(
    template: str,
    special: dict[str, str],
    talk: Conversation,
    count: int | None = None,
    *,
    asks: bool = False,
) -> tuple[str, Spans]:
    """Write the first `count` messages, in Jinja's sandbox. Raises BadRecordError."""
    apply = _renderer()
    try:
        texts, spans = apply(
            conversations=[talk.messages[:count]],
            tools=talk.tools or None,
            chat_template=template,
            return_assistant_tokens_mask=count is None and bool(MARKS_ANSWERS.search(template)),
            add_generation_prompt=asks,
            **special | talk.options,
        )
    except Exception as error:  # a template can raise anything
        raise BadRecordError(f"the chat template rejects it: {clean(str(error), 160)}") from error
    return texts[0], spans[0] if spans else []


class ChatEncoder:
    """`settings` has the special tokens and `chat_template`. `marked` is that with marks around answers."""

    def __init__(self, text: TextEncoder, settings: dict[str, str], marked: str, *, trains_all: bool) -> None:
        self.text = text
        self._trains_all = trains_all
        self._special = dict(settings)
        self._template = self._special.pop("chat_template")
        self._marked = marked or self._template

    def encode(self, record: Conversation | Completion, note: Note) -> Tokenised:
        """`note` is told what had to be changed. Raises BadRecordError."""
        if isinstance(record, Completion):
            end = self._special["eos_token"]
            texts = record.prompt, record.prompt + record.completion.removesuffix(end) + end
            found = _after(*(self.text.begun(self._tokens(one).ids) for one in texts))
        else:
            try:
                found = self._conversation(record, note)
            except BadRecordError:
                if [one.get("role") for one in record.messages[:2]] != ["system", "user"]:
                    raise
                found = self._conversation(_without_system(record), note)
                note("the template has no system role, so that text precedes the user's")
        found.is_trained[:] |= self._trains_all
        found.is_trained[:1] = False  # nothing predicts it
        if not found.is_trained.any():
            raise BadRecordError("it has no answer to train on")
        return found

    def _conversation(self, talk: Conversation, note: Note) -> Tokenised:
        is_simple = self._trains_all or (talk.prompt and not talk.untrained)
        template = self._template if is_simple else self._marked
        text, spans = render(template, self._special, talk)
        _check_complete(talk, text, note)
        found = self._tokens(text)
        if is_simple:
            asked = render(template, self._special, talk, talk.prompt, asks=True)[0] if talk.prompt else ""
            return _after(self._tokens(asked).ids, found.ids)
        starts, ends = np.array(found.offsets).reshape(-1, 2).T
        is_trained = np.zeros(len(starts), bool)
        if spans and not talk.untrained:
            for start, stop in spans:
                is_trained |= (ends > start) & (starts < stop)
        else:
            for start, stop in self._answers(talk, text):
                is_trained |= (ends > start) & (ends <= stop)
        return Tokenised(np.array(found.ids), is_trained)

    def _answers(self, talk: Conversation, text: str) -> Iterator[tuple[int, int]]:
        """An answer is what a conversation gains after the cue for it."""
        for at, message in enumerate(talk.messages):
            if message["role"] != "assistant" or at in talk.untrained or at < talk.prompt:
                continue
            answered = render(self._marked, self._special, talk, at + 1)[0]
            content = message["content"]
            content = content.rpartition("</think>")[2].strip()
            cue = (
                render(self._marked, self._special, talk, at, asks=True)[0]
                if at
                else text.partition(content or "{")[0]
            )
            start = _shared(cue, text)
            stop = _shared(answered, text)
            if (
                content and (found := text.find(content, start)) >= 0
            ):  # the last turn may be written otherwise
                stop = max(stop, found + _shared(answered[answered.rfind(content) :], text[found:]))
            yield start, stop

    def _tokens(self, text: str) -> Any:
        return self.text.tokenizer.encode(text, add_special_tokens=False)


def _shared(one: Any, other: Any) -> int:
    """Return the length of the common prefix of two strings or lists."""
    low = 0
    high = min(len(one), len(other))
    while low < high:
        middle = (low + high + 1) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle - 1
    return low


def _after(prompt: list[int], whole: list[int]) -> Tokenised:
    return Tokenised(np.array(whole), np.arange(len(whole)) >= _shared(prompt, whole))


def _without_system(talk: Conversation) -> Conversation:
    system, user, *rest = talk.messages
    messages = [user | {"content": f"{system['content']}\n\n{user['content']}"}, *rest]
    return replace(
        talk, messages=messages, prompt=max(0, talk.prompt - 1), untrained=[at - 1 for at in talk.untrained]
    )


def _check_complete(talk: Conversation, text: str, note: Note) -> None:
    """Templates skip what they do not know, without a word."""

    def lacks(part: object) -> bool:
        return not all(word in text for word in WORD.findall(str(part or "")[-80:]))

    def names(calls: list[Message]) -> list[str]:
        return [str(one["function"].get("name")) for one in calls if isinstance(one.get("function"), dict)]

    spoken = "".join(one["content"] for one in talk.messages)
    notes = set()
    for one in talk.messages:
        thought, _, content = one["content"].rpartition("</think>")
        if any(text.count(name) <= spoken.count(name) for name in names(one.get("tool_calls", []))):
            raise BadRecordError("the chat template has no place for its tool calls")
        if lacks(content) and not one.get("tool_calls"):
            raise BadRecordError(f"the chat template has no place for its {one['role']} message")
        if any(map(lacks, (content, thought, *map(one.get, ("reasoning_content", "reasoning", "thinking"))))):
            notes.add("the chat template leaves out reasoning, or the text beside a tool call")
    if any(name not in text for name in names(talk.tools)):
        notes.add("the chat template leaves out the list of `tools`")
    for what in sorted(notes):
        note(what)
