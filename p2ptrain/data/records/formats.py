"""Recognises the formats that TRL, axolotl and LLaMA-Factory read, and turns each into a record."""

import ast
import json
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple

from p2ptrain.data.personal.senders import People
from p2ptrain.data.records.kinds import BadRecordError, Completion, Conversation, Message, Record
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import ReadingReport, listed
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.types import clean

MESSAGES = ("messages", "conversations", "conversation", "dialog", "dialogue", "chat")
QUESTIONS = ("instruction", "question", "prompt", "query", "problem", "user", "human", "input", "inputs")
CONTEXTS = ("input", "context")
ANSWERS = (
    "output",
    "response",
    "completion",
    "chosen",
    "solution",
    "answer",
    "assistant",
    "target",
    "targets",
)
DOCUMENTS = ("text", "content", "body")
SYSTEMS = ("system", "systemprompt", "systemmessage")
VERDICTS = ("label", "ktotag")
NAMES = frozenset((*MESSAGES, *QUESTIONS, *CONTEXTS, *ANSWERS, *DOCUMENTS, *SYSTEMS, "history", "tools"))
"""The usual fields, by `column_key`. Of each kind, the first that a record has is used."""

MEDIA = ("image", "images", "audio", "audios", "video", "videos")
ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "prompter"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bot", "model", "ai", "functioncall"), "assistant"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "functionresponse"), "tool"),
}
PASSED_ON = ("name", "tool_call_id", "reasoning_content", "reasoning", "thinking")

MESSAGES_MAX = 1000
EMBEDDED_CHARS_MAX = 10**6
HINT = "choose the text with `--set field=NAME`, or name the parts: `--set fields=question:NAME,answer:NAME`"

_key = lru_cache(maxsize=1024)(column_key)


class UnknownFormatError(BadRecordError):
    """No field of a record says what it is."""


class Talk(NamedTuple):
    """A stretch of a messenger's chat: each message's sender and text. `people` are those of all the chat."""

    messages: list[tuple[str, str]]
    people: People


class Format:
    """Reads records. `field` is the only one used; `fields` renames fields and roles, as `usual:yours`."""

    def __init__(self, field: str = "", fields: str = "") -> None:
        pairs = [[_key(name) for name in one.partition(":")[::2]] for one in fields.split(",") if one.strip()]
        if not all(own and usual in (*NAMES, *ROLES, *VERDICTS, "role") for usual, own in pairs):
            raise ManifestError(
                f"the setting `fields` is `{clean(fields, 200)}`",
                "write question:NAME,answer:NAME; there are also context, system, messages, role and content",
            )
        self._field = _key(field)
        self._renamed = {own: usual for usual, own in pairs}
        self.names_fields = bool(field) or not ROLES.keys() >= set(self._renamed.values())
        self.wanted = {self._field} if field else NAMES | self._renamed.keys()

    def record(self, raw: Any, place: str, report: ReadingReport) -> Record:
        """Convert a JSON value, and account for the fields that it does not use. Raises BadRecordError."""
        if _is_empty(raw):
            raise BadRecordError("empty")
        if isinstance(raw, str):
            return raw
        if isinstance(raw, Talk):
            return self._talk(raw, place, report)
        reading = _Reading(self._renamed)
        fields = reading.fields(raw if isinstance(raw, dict) else {"messages": raw}, "")
        record = reading.only(fields, self._field) if self._field else reading.record(fields)
        for name in dict.fromkeys(name for one in reading.opened for name in one.unused()):
            report.note("record", f"the field {name} is not used", place)
        if reading.guessed:
            report.note("record", f"the only field, `{clean(reading.guessed)}`, is taken as the text", place)
        return record

    def used(self, names: Collection[str]) -> tuple[str, ...]:
        """Return the fields that may decide what a file's records are; none if it has no usual one."""
        keys = self.wanted & set(map(_key, names))
        may_talk = not keys <= set(DOCUMENTS) or self._renamed
        keys |= {*NAMES, *MEDIA, *VERDICTS, "functions", "chattemplatekwargs"} if keys and may_talk else set()
        return tuple(one for one in names if _key(one) in keys)

    def _talk(self, talk: Talk, place: str, report: ReadingReport) -> Record:
        """It is text, unless `fields` names the assistant. All others are then the user."""
        answering = {own for own, usual in self._renamed.items() if ROLES.get(usual) == "assistant"}
        if not answering:
            what = "a chat between people, read as text; `--set fields=assistant:NAME` learns one's answers"
            report.note("record", what, place)
            return "\n".join(f"{sender}: {text}" for sender, text in talk.messages)
        turns: list[Message] = [
            {"role": "assistant" if answers else "user", "content": "\n".join(text for _, text in run)}
            for answers, run in groupby(talk.messages, lambda one: _key(one[0]) in answering)
        ]
        first, last = turns[0]["role"] == "assistant", turns[-1]["role"] == "user"
        if not (turns := turns[first : len(turns) - last]):
            raise BadRecordError("nobody is answered by the assistant that `fields` names")
        return Conversation(turns)


class _Fields:
    """An object's values by their usual names, and which of them were taken."""

    def __init__(self, raw: dict[Any, Any], renamed: dict[str, str], where: str) -> None:
        self.raw = raw
        self._where = where
        self._taken = set[str]()
        keys = {_key(str(name)[:200]): name for name in reversed(raw)}
        self._chosen = {usual: keys[own] for own, usual in renamed.items() if own in keys}
        self._names = {key: name for key, name in keys.items() if key not in renamed} | self._chosen

    def find(self, *keys: str) -> str:
        """Return the first key that is there, preferring those that the user named, and then filled ones."""
        found = [one for one in keys if one in self._names and self._names[one] not in self._taken]
        return min(found, key=lambda one: (one not in self._chosen, _is_empty(self.peek(one))), default="")

    def peek(self, key: str) -> Any:
        return self.raw[self._names[key]] if key else None

    def pop(self, *keys: str) -> Any:
        if key := self.find(*keys):
            self._taken.add(self._names[key])
        return None if _is_empty(self.peek(key)) else self.peek(key)

    def text(self, *keys: str) -> str:
        name = self._names.get(self.find(*keys), "")
        return _text(self.pop(*keys), name)

    def unused(self) -> Iterator[str]:
        left = (name for name, one in self.raw.items() if name not in self._taken and not _is_empty(one))
        return (f"`{clean(str(name))}`{self._where}" for name in left)


class _Reading:
    """The conversion of one record."""

    def __init__(self, renamed: dict[str, str]) -> None:
        self._renamed = renamed
        self.opened = list[_Fields]()
        self.guessed = ""
        """The field that was read only because there is no other."""

    def fields(self, raw: dict[Any, Any], where: str) -> _Fields:
        self.opened.append(_Fields(raw, self._renamed, where))
        return self.opened[-1]

    def only(self, fields: _Fields, key: str) -> Record:
        if not fields.find(key):
            raise UnknownFormatError(f"no field `{key}`; the fields: {listed(map(str, fields.raw))}")
        if self._are_messages(fields.peek(key)):
            return self._conversation(fields, self._messages(fields.pop(key)))
        if not (text := fields.text(key)):
            raise BadRecordError("empty")
        return text

    def record(self, fields: _Fields) -> Record:
        talk = fields.find(*MESSAGES)
        # An `input` is no question beside an empty one.
        question = fields.find(*QUESTIONS[:-2]) or fields.find(*QUESTIONS)
        answer = fields.find(*ANSWERS)
        document = fields.find(*DOCUMENTS)
        if self._are_messages(fields.peek(talk)):
            _check_verdict(fields)
            # Only preference data keeps the last answer outside the conversation.
            return self._exchange(fields, talk, answer if answer == "chosen" else "")
        is_pair = question and answer and not (document and _is_empty(fields.peek(answer)))
        if is_pair or self._are_messages(fields.peek(answer)):
            _check_verdict(fields)
            return self._exchange(fields, question, answer)
        if document:
            return self.only(fields, document)
        if len(fields.raw) == 1 and not question:
            self.guessed = str(next(iter(fields.raw)))[:200]
            return self.only(fields, _key(self.guessed))
        raise UnknownFormatError(
            f"no field `text` and no other known format; the fields: {listed(map(str, fields.raw))}"
        )

    def _exchange(self, fields: _Fields, question: str, answer: str) -> Record:
        if answer and _is_empty(fields.peek(answer)):
            raise BadRecordError(f"`{answer}` is empty")
        if self._are_messages(fields.peek(question)):
            asked = self._messages(fields.pop(question))
        else:
            parts = [fields.text(question), *(fields.text(one) for one in CONTEXTS)]
            asked = [{"role": "user", "content": "\n".join(filter(None, parts))}]
            is_plain = not any(parts[1:]) and _is_empty(fields.peek(fields.find(*SYSTEMS, "history")))
            if (
                (question, answer) == ("prompt", "completion")
                and is_plain
                and not self._are_messages(fields.peek(answer))
            ):
                return Completion(parts[0], fields.text(answer))
        if not answer:
            return self._conversation(fields, asked)
        if not self._are_messages(fields.peek(answer)):
            return self._conversation(
                fields, [*asked, {"role": "assistant", "content": fields.text(answer)}], 1
            )
        said = self._messages(fields.pop(answer))
        if said[0]["role"] != "assistant":  # a `chosen` conversation repeats its prompt
            return self._conversation(fields, said)
        return self._conversation(fields, asked + said, len(said))

    def _conversation(self, fields: _Fields, messages: list[Message], completion: int = 0) -> Conversation:
        if fields.pop(*MEDIA):
            raise BadRecordError("it has pictures or sound")
        history = self._messages(fields.pop("history") or [])
        messages = history + messages
        if messages[0]["role"] != "system" and (system := fields.text(*SYSTEMS)):
            messages.insert(0, {"role": "system", "content": system})
        if len(messages) > MESSAGES_MAX:
            raise BadRecordError(f"it has over {MESSAGES_MAX:,} messages")
        for one in messages:
            if one["role"] in ("user", "assistant") and not (one["content"] or one.get("tool_calls")):
                raise BadRecordError(f"a message of the {one['role']} is empty")
        untrained = [at for at, one in enumerate(messages) if not one.pop("is_trained", True)]
        tools = _embedded(fields.pop("tools", "functions"))
        options = _embedded(fields.pop("chattemplatekwargs"))
        tools = [_embedded(one) for one in _as_list(tools or [])]
        if not all(isinstance(one, dict) for one in (*tools, options or {})):
            raise BadRecordError("its `tools` or `chat_template_kwargs` are not JSON objects")
        tools = [
            {"type": "function", "function": one} if "name" in one and "type" not in one else one
            for one in tools
        ]
        prompt = len(messages) - completion if completion and not history else 0
        return Conversation(messages, tools, prompt, untrained, options or {})

    def _are_messages(self, value: Any) -> bool:
        value = _embedded(value)
        first = value[0] if isinstance(value, list) and value else value
        if not isinstance(first, dict):
            return False
        fields = _Fields(first, self._renamed, "")
        return bool(
            fields.find("role", "from", "speaker") or (fields.find(*QUESTIONS) and fields.find(*ANSWERS))
        )

    def _messages(self, value: Any) -> list[Message]:
        value = _embedded(value)
        found = list[Message]()
        for one in _as_list(value):
            if isinstance(one, list) and len(one) == 2:  # a turn of a `history`
                one = {"user": one[0], "assistant": one[1]}
            if not isinstance(one, dict):
                raise BadRecordError("a message lacks `role` and `content`")
            fields = self.fields(one, " of a message")
            if fields.find("role", "from", "speaker"):
                found.append(self._message(fields))
            else:
                if system := fields.text(*SYSTEMS):
                    found.append({"role": "system", "content": system})
                found.append({"role": "user", "content": fields.text(*QUESTIONS)})
                found.append({"role": "assistant", "content": fields.text(*ANSWERS)})
        return found

    def _message(self, fields: _Fields) -> Message:
        spelt = fields.text("role", "from", "speaker")[:200]
        role = self._renamed.get(_key(spelt), _key(spelt))
        if role not in ROLES:
            raise BadRecordError(
                f"the role `{clean(spelt)}` is unknown; give `--set fields=user:A,assistant:B`"
            )
        content = fields.pop("content", "value", "text", "message")
        calls = _embedded(content if role == "functioncall" else fields.pop("toolcalls", "functioncall"))
        message: Message = {
            "role": ROLES[role],
            "content": "" if role == "functioncall" else _text(content, "content"),
        }
        if calls:
            message["tool_calls"] = list(map(_call, _as_list(calls)))
        message |= {name: text for name in PASSED_ON if (text := fields.text(_key(name)))}
        is_trained = fields.pop("weight", "train", "training") not in (0, "0") or ROLES[role] != "assistant"
        return message | {"is_trained": is_trained}


def _check_verdict(fields: _Fields) -> None:
    key = fields.find(*VERDICTS)
    verdict = str(fields.peek(key)).lower()
    if verdict in ("false", "0", "0.0"):
        raise BadRecordError(f"`{key}` marks the answer as bad")
    if verdict in ("true", "1", "1.0"):
        fields.pop(key)


def _call(call: Any) -> dict[str, Any]:
    """OpenAI stores arguments as JSON in a string, which most templates would quote a second time."""
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise BadRecordError("a tool call has no name")
    arguments = _embedded(function.get("arguments") or function.get("parameters") or {})
    found = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
    return ({"id": call["id"]} if call.get("id") else {}) | found


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _is_empty(value: Any) -> bool:
    if isinstance(value, str):
        return not value.strip()
    is_nan = value != value  # what pandas writes for an empty cell
    return value is None or is_nan or value in ([], {})


def _embedded(value: Any) -> Any:
    """Open a list or object that was saved in a cell, as JSON or as pandas prints it."""
    if isinstance(value, str) and value.lstrip().startswith(("[", "{")):
        with suppress(ValueError, RecursionError):
            return json.loads(value, strict=False)
        if value.startswith(("[{'", "[['")) and len(value) < EMBEDDED_CHARS_MAX:
            with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return json.loads(json.dumps(ast.literal_eval(value.replace("}\n {", "}, {"))))
    return value


def _text(value: Any, name: str) -> str:
    if _is_empty(value):
        return ""
    if isinstance(value, str):
        return value.replace("\r\n", "\n")
    if (
        name == "content"
        and isinstance(value, list)
        and all(isinstance(at, dict) and "type" in at for at in value)
    ):
        if not all(isinstance(part.get("text"), str) for part in value):
            raise BadRecordError("a message has parts that are not text")
        return "".join(part["text"] for part in value)
    if isinstance(value, list) and all(isinstance(one, str) for one in value) and _key(name) not in ANSWERS:
        return "\n".join(value)
    if isinstance(value, int | float) or _key(name) in (*ANSWERS, *CONTEXTS, "content"):
        with suppress(TypeError):
            return json.dumps(value, ensure_ascii=False)
    raise BadRecordError(f"`{clean(name)}` is not text")
