"""Finds the chats in a messenger's JSON export, and cuts them into stretches that are records.

A chat is a list of messages whose senders are people, and not roles such as `user`. Nothing else of an export
is read, so an account's contacts and sessions stay out.
"""

import unicodedata
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from p2ptrain.data.personal.senders import UNKNOWN, People
from p2ptrain.data.records.formats import MESSAGES_MAX, ROLES, Talk
from p2ptrain.data.records.kinds import Found
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import ReadingReport

SENDERS = ("from", "sender_name", "senderName", "sender", "author", "creator")
TEXTS = ("text", "content", "body", "message")

STRETCH_CHARS = 2000
"""About what a small model sees at once (guess). Whole stretches are held out."""

DEPTH_MAX = 3
"""The chats of Telegram's account are the deepest: they are the items of `list` in `chats`."""

TELEGRAM = 777000
"""The account from which Telegram sends login codes."""


class Message(NamedTuple):
    """A picture, a call or a notice has no text. `time` is for exports that begin with the newest."""

    sender: str = ""
    text: str = ""
    time: int = 0


class Chat(NamedTuple):
    """`about` has the fields beside the messages."""

    about: dict[str, Any]
    messages: list[Message]


def chats_in(value: Any, wanted: Collection[str]) -> list[Chat]:
    """Return the chats in a JSON value; none if it is no export. `wanted` has the known keys."""
    fields = value if isinstance(value, dict) else {"messages": value}
    chats = list(_chats(fields, wanted, DEPTH_MAX))
    is_record = chats and any(name != "messages" and column_key(name) in wanted for name in fields)
    return [] if is_record else chats


def _chats(value: Any, wanted: Collection[str], depth: int) -> Iterator[Chat]:
    if isinstance(value, dict) and isinstance(found := value.get("messages"), list):
        if _are_of_people(messages := list(map(_message, found)), wanted):
            yield Chat(value, messages)
    elif depth and isinstance(value, dict | list):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _chats(one, wanted, depth - 1)


def _are_of_people(messages: list[Message], wanted: Collection[str]) -> bool:
    """A short list whose senders the user has given roles is a conversation as it stands."""
    senders = set(map(column_key, {one.sender for one in messages if one.text})) - ROLES.keys()
    is_plain = len(messages) <= MESSAGES_MAX and all(one.text for one in messages)
    return bool(senders) and not (is_plain and senders <= set(wanted))


def _message(raw: Any) -> Message:
    if not isinstance(raw, dict) or "role" in raw or not (key := next(filter(raw.__contains__, SENDERS), "")):
        return Message()
    sender = raw[key]
    if isinstance(sender, dict):
        sender = sender.get("role") or sender.get("name") or sender.get("username")
    sender, text = str(sender or UNKNOWN)[:200], _joined(next((raw[one] for one in TEXTS if one in raw), ""))
    if key == "sender_name":  # Facebook and Instagram write each byte of UTF-8 as a character
        with suppress(UnicodeError):
            sender, text = (one.encode("latin-1").decode() for one in (sender, text))
    # A text's length decides where a chat is cut, and a name is looked for in the texts.
    sender, text = (unicodedata.normalize("NFC", one) for one in (sender, text))
    return Message(sender, text.strip(), time if isinstance(time := raw.get("timestamp_ms"), int) else 0)


def _joined(text: Any) -> str:
    """Telegram writes a text with links or styles as a list of strings and objects."""
    parts = text if isinstance(text, list) else [text]
    texts = (one.get("text") if isinstance(one, dict) else one for one in parts)
    return "".join(one for one in texts if isinstance(one, str))


def stretches(chats: Iterable[Chat], place: str, account: ReadingReport) -> Iterator[Found]:
    """Cut from the oldest message on, so that a later export has the same stretches, and more."""
    for number, (about, messages) in enumerate(chats, 1):
        if about.get("type") == "verification_codes" or about.get("id") == TELEGRAM:
            account.leave_out("chat", "it has login codes", f"{place} chat {number}")
            continue
        said = [one for one in messages if one.text]
        account.leave_out("message", "no text, as with a picture or a call", count=len(messages) - len(said))
        people = People.of({one.sender for one in messages}, (one.text for one in said))
        stretch, chars, first = list[tuple[str, str]](), 0, 1
        for at, message in enumerate(sorted(said, key=lambda one: one.time), 1):
            stretch.append(message[:2])
            if (chars := chars + len(message.text)) >= STRETCH_CHARS or at == len(said):
                yield f"{place} chat {number} message {first}", Talk(stretch, people), None
                stretch, chars, first = [], 0, at + 1
