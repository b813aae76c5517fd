"""Finds the chats in a messenger's export, and cuts them into stretches that are records.

A chat is a list of messages whose senders are people, and not roles such as `user`, or it is a file of
records with a sender and a text. Nothing else of an export is read, so contacts and sessions stay out.
"""

import html
import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from itertools import batched, chain, islice
from statistics import median
from typing import Any, NamedTuple

from p2ptrain.data.personal.senders import UNKNOWN, People
from p2ptrain.data.records.formats import ANSWERS, MESSAGES, MESSAGES_MAX, ROLES, Talk
from p2ptrain.data.records.kinds import Found
from p2ptrain.data.sources.cells import column_key
from p2ptrain.data.sources.reading_report import ReadingReport

SENDERS = ("from", "sender_name", "senderName", "sender", "author", "creator")
TEXTS = ("text", "content", "body", "message")

ROW_SENDERS = (
    "sendername",
    "authorname",
    "fromname",
    "from",
    "sender",
    "author",
    "username",
    "speaker",
    "nickname",
    "nick",
    "user",
    "senderid",
    "authorid",
    "userid",
)
ROW_TEXTS = (*TEXTS, "contents", "msg", "messagetext", "utterance")
ROW_TIMES = ("timestampms", "ts", "timestamp", "datetime", "date", "createdat")
ROW_CHATS = ("conversationid", "dialogueid", "chatid", "channelid", "channel", "chat", "room")
"""The fields of a record that is a message, by `column_key`. Of each kind, the first that it has is used."""

NO_ROW = frozenset(("title", *ANSWERS))

JUDGED_ROWS, MESSAGE_CHARS, SENDERS_FEW = 1000, 300, 10
"""Articles and quotations have authors too. Messages are short as a rule, and their senders recur (guess)."""

ROWS_AT_ONCE = 50_000

STRETCH_CHARS = 2000
"""About what a small model sees at once (guess). Whole stretches are held out."""

DEPTH_MAX = 3
"""The chats of Telegram's account are the deepest: they are the items of `list` in `chats`."""

TELEGRAM = 777000
"""The account from which Telegram sends login codes."""


_key = lru_cache(maxsize=1024)(column_key)


class Message(NamedTuple):
    """A picture, a call or a notice has no text. `time` is for exports that begin with the newest."""

    sender: str = ""
    text: str = ""
    time: float = 0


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


def stretches(chats: Iterable[Chat], place: str, report: ReadingReport) -> Iterator[Found]:
    """Cut from the oldest message on, so that a later export has the same stretches, and more."""
    for number, (about, messages) in enumerate(chats, 1):
        if about.get("type") == "verification_codes" or about.get("id") == TELEGRAM:
            report.leave_out("chat", "it has login codes", f"{place} chat {number}")
            continue
        said = [one for one in messages if one.text]
        report.leave_out("message", "no text, as with a picture or a call", count=len(messages) - len(said))
        people = People.of({one.sender for one in messages}, (one.text for one in said))
        stretch, chars, first = list[tuple[str, str]](), 0, 1
        for at, message in enumerate(sorted(said, key=lambda one: one.time), 1):
            stretch.append(message[:2])
            if (chars := chars + len(message.text)) >= STRETCH_CHARS or at == len(said):
                yield f"{place} chat {number} message {first}".lstrip(), Talk(stretch, people), None
                stretch, chars, first = [], 0, at + 1


def in_rows(records: Iterator[Found], report: ReadingReport) -> Iterator[Found]:
    """Pass a file's records on, or the stretches of its chats if they are messages."""
    first, messages, chars = list[Found](), list[Message](), 0
    for record in islice(records, JUDGED_ROWS):
        first.append(record)
        if (message := _row(record[1])[1]).sender:
            messages.append(message)
        chars += len(message.text)
        if len(first) > 2 * len(messages) + SENDERS_FEW or chars > JUDGED_ROWS * STRETCH_CHARS:
            break
    if 2 * len(messages) >= len(first) and _are_of_a_chat([one for one in messages if one.text]):
        yield from stretches(_chats_of(_row(raw) for _, raw, _ in chain(first, records)), "", report)
    else:
        yield from chain(first, records)


def row_fields(names: Collection[str]) -> list[str]:
    """Return the fields by which `in_rows` judges and reads records; none if they cannot be messages."""
    keys = set(map(_key, names))
    if keys.isdisjoint(ROW_SENDERS) or keys.isdisjoint(ROW_TEXTS) or keys & NO_ROW:
        return []
    used = *ROW_SENDERS, *ROW_TEXTS, *ROW_TIMES, *ROW_CHATS, "userprofile", "subtype"
    return [one for one in names if _key(one) in used]


def _are_of_a_chat(said: list[Message]) -> bool:
    if not 0 < len({one.sender for one in said} - {UNKNOWN}) <= max(SENDERS_FEW, len(said) / 2):
        return False
    return median(len(one.text) for one in said) <= (STRETCH_CHARS if said[0].time else MESSAGE_CHARS)


def _chats_of(rows: Iterator[tuple[str, Message]]) -> Iterator[Chat]:
    for some in batched(rows, ROWS_AT_ONCE, strict=False):
        chats: dict[str, list[Message]] = {}
        for name, message in some:
            chats.setdefault(name, []).append(message)
        for messages in chats.values():
            has_times = all(one.time for one in messages if one.text)
            yield Chat({}, messages if has_times else [one._replace(time=0) for one in messages])


def _row(raw: Any) -> tuple[str, Message]:
    """Return the chat that a record belongs to, and its message. That has no sender if the record is none."""
    fields = {_key(str(name)[:200]): one for name, one in raw.items()} if isinstance(raw, dict) else {}
    is_other = any(isinstance(fields.get(one), list) for one in MESSAGES) or fields.keys() & NO_ROW
    if is_other or fields.keys().isdisjoint(ROW_SENDERS) or fields.keys().isdisjoint(ROW_TEXTS):
        return "", Message()
    sender, text, time, chat = (
        next((fields[key] for key in keys if fields.get(key) not in (None, "")), "")
        for keys in (ROW_SENDERS, ROW_TEXTS, ROW_TIMES, ROW_CHATS)
    )
    text = str(text) if isinstance(text, int | float) else text
    if "ts" in fields and isinstance(text, str):  # Slack marks links and mentions, and escapes other brackets
        profile = fields.get("userprofile")
        sender = (isinstance(profile, dict) and profile.get("real_name")) or sender
        text = html.unescape(re.sub(r"<(?:[^<>|]*\|)?([^<>]*)>", r"\1", text))
        text = "" if str(fields.get("subtype")).startswith("channel_") else text
    sender = sender.strip() if isinstance(sender, str) else sender
    return str(chat), _message({"from": sender, "text": text})._replace(time=_seconds(time))


def _seconds(time: Any) -> float:
    """Return 0 for a date that could be read in several ways."""
    with suppress(ValueError):
        return float(str(time)) if str(time).replace(".", "", 1).isdigit() else _iso_seconds(str(time))
    return 0


def _iso_seconds(time: str) -> float:
    found = datetime.fromisoformat(time)
    return found.replace(tzinfo=found.tzinfo or UTC).timestamp()
