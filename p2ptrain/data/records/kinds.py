"""The three kinds of record that every format becomes. A document is a plain string."""

from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

Message = dict[str, Any]
"""As chat templates take it: `role` and `content`, and perhaps `tool_calls` and others."""

END = b"\0"
TYPED = b"\1"
"""Where records are stored, the first follows each one. The second precedes one that is JSON."""

_STRUCTURE = ("role", "type")
"""Templates compare these fields with fixed words."""

_NAMING, _NAMED = ("name", "key", "field", "label", "selector"), ("value", "text")

Found = tuple[str, Any, int | None]
"""A record's place, its value, and the split that the file puts it in."""


class Conversation(Struct, frozen=True, tag=True, omit_defaults=True):
    """Messages, of which the assistant's are trained.

    prompt: how many messages the file gave as the prompt, apart from the completion.
    untrained: the indices of answers with `weight` 0. options: further variables for the template.
    """

    messages: list[Message]
    tools: list[dict[str, Any]] = []
    prompt: int = 0
    untrained: list[int] = []
    options: dict[str, Any] = {}


class Completion(Struct, frozen=True, tag=True):
    """Two texts that are joined as they are, without a template."""

    prompt: str
    completion: str


Record = Conversation | Completion | str


class BadRecordError(ValueError):
    """Why a record is left out."""


def with_texts(record: Record, change: Callable[[str, str], str]) -> Record:
    """Return a record with every text in it changed, also in the arguments of tools. Roles stay.

    `change` takes a text and the names of the fields that hold it. A number that it changes becomes text.
    """
    if isinstance(record, str):
        return change(record, "")
    if isinstance(record, Completion):
        return Completion(change(record.prompt, ""), change(record.completion, ""))

    def changed(value: Any, names: str) -> Any:
        if isinstance(value, dict):
            return {
                name: one if name in _STRUCTURE else changed(one, _names_of(name, value, names))
                for name, one in value.items()
            }
        if isinstance(value, list):
            return [changed(one, names) for one in value]
        if isinstance(value, str | int) and (text := change(str(value), names)) != str(value):
            return text
        return value

    parts = {name: changed(getattr(record, name), "") for name in ("messages", "tools", "options")}
    return replace(record, **parts)


def _names_of(name: str, fields: dict[str, Any], outer: str) -> str:
    """A form may give a value's name beside it, as in `{"field": "password", "value": ...}`."""
    beside = (fields[one] for one in _NAMING if isinstance(fields.get(one), str))
    return next(beside, f"{outer} {name}") if name in _NAMED else f"{outer} {name}"


def to_bytes(record: Conversation | Completion) -> bytes:
    return TYPED + msgspec.json.encode(record)


def from_bytes(stored: bytes) -> Record:
    """Raises BadRecordError."""
    stored = stored.removesuffix(END)
    if not stored.startswith(TYPED):
        return stored.decode(errors="ignore")
    try:
        return _decoder.decode(stored[1:])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        raise BadRecordError("it is damaged") from None


_decoder: msgspec.json.Decoder[Conversation | Completion] = msgspec.json.Decoder(Conversation | Completion)
