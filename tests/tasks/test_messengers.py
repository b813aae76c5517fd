"""A messenger's export is read as text.

Telegram's is imitated after Telegram Desktop's `SerializeMessage`, `SerializeText` and `JsonWriter`, in
Telegram/SourceFiles/export/output/export_output_json.cpp of telegramdesktop/tdesktop at 000d34ac.
"""

import json
import time
import unicodedata
from random import Random

import pytest

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.personal.senders import pseudonym
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.records.kinds import END, from_bytes
from p2ptrain.data.records.messengers import STRETCH_CHARS

WORDS = "утром вечером поезд опоздал снова купил яблок дождь кончился жду у входа".split()  # noqa: SIM905


def said(count, seed=0, senders=("Оля", "Пётр")):
    random = Random(seed)
    return [(random.choice(senders), f"{' '.join(random.choices(WORDS, k=6))} {at}") for at in range(count)]


def message(sender, text, *, is_styled=False):
    parts = [{"type": "plain", "text": text}]
    if is_styled:
        parts = [{"type": "bold", "text": text[:3]}, {"type": "plain", "text": text[3:]}]
    return {
        **{"id": 1, "type": "message", "date": "2025-03-01T10:00:00", "date_unixtime": "1740823200"},
        **{"from": sender, "from_id": "user1", "text": [parts[0], text[3:]] if is_styled else text},
        "text_entities": parts,
    }


CALL = {"id": 2, "type": "service", "actor": "Оля", "action": "phone_call", "text": "", "text_entities": []}
PHOTO = message("Оля", "") | {"photo": "photos/1.jpg", "text_entities": []}
UNSUPPORTED = {"id": 3, "type": "unsupported"}


def chat(lines, **about):
    messages = [message(*one, is_styled=at % 5 == 0) for at, one in enumerate(lines)]
    return {"name": "Пётр", "type": "personal_chat", "id": 5} | about | {"messages": messages}


def read(tmp_path, export, **given):
    (file := tmp_path / "result.json").write_text(json.dumps(export, ensure_ascii=False, indent=1), "utf-8")
    found = collect(file, Reader(fine_tunes=True, **given))
    return [from_bytes(one) for one in found.file.read_bytes().split(END)[:-1]], found.contents.account


def as_text(lines):
    return "\n".join(f"{sender}: {text}" for sender, text in lines)


@pytest.mark.parametrize("first", [[], [CALL, PHOTO, UNSUPPORTED]])
@pytest.mark.parametrize("count", [100, 1500])
def test_a_chat_is_its_messages_in_short_stretches(tmp_path, first, count):
    export = chat(lines := said(count))
    export["messages"][:0] = first
    records, account = read(tmp_path, export)
    assert "\n".join(records) == as_text(lines)
    assert max(map(len, records)) < 2 * STRETCH_CHARS
    assert account.left_out("message") == len(first)


def test_a_later_export_keeps_the_stretches(tmp_path):
    before, _ = read(tmp_path, chat(said(300)))
    assert read(tmp_path, chat(said(400)))[0][: len(before) - 1] == before[:-1]


def test_of_an_account_only_the_chats_are_read_and_no_login_codes(tmp_path):
    own, left, code = said(200), said(100, 1, ("Канал", None)), [("Telegram", "Login code: 12345")]
    chats = [chat(code, id=777000), chat(own), chat([]), chat(code, type="verification_codes")]
    export = {
        "about": "Here is the data you requested.",
        "personal_information": {"user_id": 1, "first_name": "Оля", "phone_number": "+44 7700 900123"},
        "profile_pictures": [{"date": "2025-03-01T10:00:00", "photo": "profile_pictures/1.jpg"}],
        "contacts": {"about": "", "list": [{"first_name": "Ира", "phone_number": "+44 7700 900124"}]},
        "sessions": {"about": "", "list": [{"last_ip": "192.0.2.1"}]},
        "chats": {"about": "", "list": chats},
        "left_chats": {"about": "", "list": [chat(left, type="public_supergroup")]},
    }
    records, account = read(tmp_path, export)
    assert "\n".join(records) == as_text([*own, *((sender or "?", text) for sender, text in left)])
    assert account.left_out("chat") == 2


@pytest.mark.parametrize("fields", ["assistant:Пётр", "user:Оля,assistant:Пётр"])
def test_a_named_person_becomes_the_assistant(tmp_path, fields):
    records, _ = read(tmp_path, chat(lines := said(1500)), fields=fields)
    roles = {"Оля": "user", "Пётр": "assistant"}
    turns = {
        (one["role"], line)
        for talk in records
        for one in talk.messages
        for line in one["content"].split("\n")
    }
    assert turns <= {(roles[sender], text) for sender, text in lines}
    assert len(turns) > 0.9 * len(lines)
    for talk in records:
        assert [one["role"] for one in talk.messages] == ["user", "assistant"] * (len(talk.messages) // 2)


def test_other_messengers_name_their_senders_otherwise(tmp_path):
    lines = said(100)
    by_author = [{"author": {"name": sender}, "content": text} for sender, text in lines]
    assert "\n".join(read(tmp_path, {"channel": {}, "messages": by_author})[0]) == as_text(lines)
    bytewise = [[part.encode().decode("latin-1") for part in one] for one in lines]
    timed = [
        {"sender_name": one[0], "timestamp_ms": at, "content": one[1]} for at, one in enumerate(bytewise)
    ]
    assert "\n".join(read(tmp_path, {"title": "", "messages": timed[::-1]})[0]) == as_text(lines)


def test_records_that_only_look_like_an_export_stay_records(tmp_path):
    lines = said(100)
    roles = [{"from": ("human", "gpt")[at % 2], "text": text} for at, (_, text) in enumerate(lines)]
    assert [len(one.messages) for one in read(tmp_path, {"messages": roles})[0]] == [100]
    named = {"messages": [{"from": sender, "text": text} for sender, text in lines]}
    assert [len(one.messages) for one in read(tmp_path, named, fields="user:Оля,assistant:Пётр")[0]] == [100]
    assert read(tmp_path, named | {"summary": "x" * 3000}, field="summary")[0] == ["x" * 3000]


# -- pseudonyms ----------------------------------------------------------------------------------------

RULES = Rules(details=True, secret="mine")
NAMES = "Оля", "Ana María Ruiz", "Ana", "J", "王芳", "a: b", "(Dr.) [x]^\\", "🌸", "42"


def renamed(tmp_path, lines, replacing=RULES, **given):
    return read(tmp_path, chat(lines), replacing=replacing, **given)[0]


@pytest.mark.parametrize("seed", range(3))
def test_each_sender_has_one_pseudonym_whatever_else_an_export_holds(tmp_path, seed):
    lines = [(name, text.rstrip(" 0123456789")) for name, text in said(400, seed, NAMES)]
    wanted = [(pseudonym(name, "mine"), text) for name, text in lines]
    assert "\n".join(renamed(tmp_path, lines)) == as_text(wanted)
    assert "\n".join(renamed(tmp_path, lines[:99:-1])) == as_text(wanted[:99:-1])
    assert len(dict(wanted)) == len(NAMES)
    others = "\n".join(renamed(tmp_path, lines, Rules(details=True, secret="yours")))
    assert not [name for name in dict(wanted) if name in others]
    assert "\n".join(renamed(tmp_path, lines, Rules(secret="mine"))) == as_text(lines)


@pytest.mark.parametrize("fields", ["", "assistant:Оля"])
def test_a_name_is_replaced_within_messages_too_unless_it_is_a_word_there(tmp_path, fields):
    texts = {
        "Hi Zoë, is Ana Ruiz with @Will?": "Hi {0}, is {1} with @{2}?",
        "Will you ask Will? I will. Will, come!": "Will you ask {2}? I will. {2}, come!",
        "告诉王芳吧": "告诉{3}吧",
        "Zoëtrope, Williams, J and Ana": "Zoëtrope, Williams, J and Ana",
        "Zoë@example.org": "[email]",
    }
    names = "Zoë", "Ana Ruiz", "Will", "王芳", "J"
    lines = [(unicodedata.normalize("NFD", name), text) for name, text in zip(names, texts, strict=True)]
    found = repr(renamed(tmp_path, [*lines, *said(200)], fields=fields))
    for wanted in texts.values():
        assert wanted.format(*(pseudonym(one, "mine") for one in names)) in found


def test_renaming_takes_no_longer_for_a_message_if_there_are_more_senders(tmp_path):
    def seconds(count):
        lines = said(count, senders=[f"Гость {at}" for at in range(count // 2)])
        began = time.process_time()
        renamed(tmp_path, lines)
        return time.process_time() - began

    assert seconds(16_000) < 16 * 4 * max(seconds(1000), 0.02)
