"""Every format becomes the same records, and whatever is left out is counted."""

import csv
import io
import json
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lab.own_files import own_cache, records, story, write_story  # noqa: F401
from lab.tasks.language_models import FAMILIES, configured, talk, talks, tokenizer, write_records
from p2ptrain.data.records import json_files
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.data.records.formats import Format
from p2ptrain.data.records.kinds import BadRecordError, Completion
from p2ptrain.data.shards.text import DocumentWindows
from p2ptrain.data.sources.encoding import open_text
from p2ptrain.data.sources.reading_report import ReadingReport
from p2ptrain.data.tokens import documents
from p2ptrain.data.tokens.encoder import TextEncoder
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text

SYSTEM = {"role": "system", "content": "s"}
CALL = {"type": "function", "function": {"name": "f", "arguments": {"n": 1}}}
CALLED = [*talk("q"), {"role": "assistant", "content": "", "tool_calls": [CALL]}]
HUMAN = {"from": "human", "value": "q"}


@pytest.mark.parametrize(
    ("raw", "messages"),
    [
        ({"instruction": "q", "input": float("nan"), "output": "a"}, talk("q", "a")),
        ({"Instruction": "q", "context": "c", "response": 7}, talk("q\nc", "7")),
        ({"instruction": "", "input": "q", "output": "a"}, talk("q", "a")),
        ({"input": "q", "output": {"k": "é"}}, talk("q", '{"k": "é"}')),
        ({"question": "q", "answer": "a", "system": "s", "history": [["x", "y"]]}, [SYSTEM, *talk(*"xyqa")]),
        ({"conversations": [HUMAN, {"from": "gpt", "value": "a"}]}, talk("q", "a")),
        (
            {"conversations": [HUMAN, {"from": "function_call", "value": json.dumps(CALL["function"])}]},
            CALLED,
        ),
        (
            [*talk("q"), {"role": "assistant", "function_call": {"name": "f", "arguments": '{"n": 1}'}}],
            CALLED,
        ),
        ({"messages": talk([{"type": "text", "text": "q"}], "a")}, talk("q", "a")),
        ({"messages": str(talk("q", "a"))}, talk("q", "a")),
        ({"conversation": [{"input": "q", "output": "a"}]}, talk("q", "a")),
        ({"prompt": talk("q"), "completion": talk("q", "a")[1:], "label": True}, talk("q", "a")),
        ({"prompt": "q", "chosen": talk("q", "a")}, talk("q", "a")),
    ],
)
def test_a_format_gives_its_whole_conversation(raw, messages):
    assert Format().record(raw, "", account := ReadingReport()).messages == messages
    assert account.lines() == []


def test_a_field_that_is_read_for_want_of_another_is_named():
    account = ReadingReport()
    assert Format().record({"id": "a7"}, "line 3", account) == "a7"
    assert account.lines() == ["1 record (line 3): the only field, `id`, is taken as the text"]


def test_unusual_names_are_mapped_and_unused_fields_are_named():
    raw, account = {"Frage": "q", "Antwort": "a", "rejected": "b"}, ReadingReport()
    assert Format(fields="question:frage, answer:Antwort").record(raw, "line 3", account).messages == talk(
        "q", "a"
    )
    assert account.lines() == ["1 record (line 3): the field `rejected` is not used"]
    assert Format(fields="prompt:Frage,completion:Antwort").record(raw, "", account) == Completion("q", "a")
    raw = {"log": [{"who": "Ann", "text": "q"}, {"who": "Bo", "text": "a"}]}
    assert Format(fields="messages:log,role:who,user:ann,assistant:bo").record(
        raw, "", account
    ).messages == talk("q", "a")


@pytest.mark.parametrize(
    ("raw", "reason"),
    [
        ({"instruction": "q", "input": "x", "output": " "}, "`output` is empty"),
        ({"prompt": "q", "completion": "a", "label": False}, "as bad"),
        ({"messages": talk("q", None)}, "assistant is empty"),
        ({"messages": talk([{"type": "image"}], "a")}, "not text"),
        ({"messages": [{"role": "Ann", "content": "q"}]}, "`Ann` is unknown"),
        ({"text": float("nan")}, "empty"),
        ({"prompt": "only"}, "no other known format"),
    ],
)
def test_a_bad_record_has_a_reason(raw, reason):
    with pytest.raises(BadRecordError, match=reason):
        Format().record(raw, "", ReadingReport())


NAMES = st.sampled_from(
    ["messages", "role", "content", "prompt", "completion", "text", "tools", "history", "x"]
)
VALUES = st.recursive(
    st.sampled_from([None, 1, "", "a", "user", "[{", "\ud83d", float("nan"), talk("q", "a"), CALLED]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=5,
)


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.lists(st.dictionaries(NAMES, VALUES, max_size=3), max_size=8), st.booleans())
def test_records_read_and_reported_are_those_written(tmp_path_factory, odd, fine_tunes):
    written = [*talks(30), *({"text": None} | one for one in odd)]
    found = collect(
        write_records(tmp_path_factory.mktemp("r") / "a.jsonl", written), Reader(fine_tunes=fine_tunes)
    )
    assert len(found.index()) + found.contents.account.left_out("record") == len(written)


PAIRS = [{"question": f'Is "{at}", né 1, odd?', "answer": story(2, at)} for at in range(40)]


def as_csv(separator):
    out = io.StringIO()
    csv.writer(out, delimiter=separator).writerows(
        [["My data"], ["Question", "Answer"], *(p.values() for p in PAIRS)]
    )
    return out.getvalue()


SAVED = {
    "list.json": json.dumps(PAIRS, indent=2),
    "wrapped.JSON": json.dumps({"version": 1, "data": PAIRS}),
    "indented.jsonl": "\n".join(json.dumps(one, indent=1) for one in PAIRS),
    "pandas.json": json.dumps({name: dict(enumerate(one[name] for one in PAIRS)) for name in PAIRS[0]}),
    "columns.json": json.dumps({name: [one[name] for one in PAIRS] for name in PAIRS[0]}),
    "notepad.jsonl.txt": "\ufeff" + "\r\n\r\n".join(map(json.dumps, PAIRS)),
    "a.csv": as_csv(","),
    "b.csv": as_csv(";"),
}


@pytest.mark.parametrize("name", SAVED)
def test_records_are_the_same_however_they_were_saved(tmp_path, monkeypatch, name):
    clean = collect(write_records(tmp_path / "clean.jsonl", PAIRS), Reader())
    monkeypatch.setattr(json_files, "READ_CHARS", 64)
    (folder := tmp_path / "set").mkdir()
    (folder / name).write_bytes(SAVED[name].encode())
    write_story(folder / "README.md")
    found = collect(folder, Reader())
    assert found.file.read_bytes() == clean.file.read_bytes()
    assert "left out 1 file (README.md): it describes the data" in found.contents.account.lines()


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ('{"text": "a"}\n{"text": \n', "line 2 is not JSON"),
        ('[\n{"text": "a"},', "never ends"),
        ('{"poem": "a", "year": 1}', r"poem, year\n.*field=NAME"),
    ],
)
def test_an_unusable_file_is_refused_with_its_cause(tmp_path, content, message):
    (tmp_path / "a.json").write_text(content)
    with pytest.raises(ConfigError, match=message):
        collect(tmp_path / "a.json", Reader())


@pytest.mark.parametrize(
    ("encoding", "words"),
    [
        ("cp932", "東京 大阪 名古屋"),
        ("cp1251", "Привет, как дела"),
        ("cp1250", "Łódź Gdańsk żółty"),
        ("gbk", "北京 上海 客户"),
        ("cp1252", "1,5 €"),
        ("cp1252", "però così"),
        ("utf-16-le", "Köln"),
        ("utf-32", "Köln"),
    ],
)
def test_an_encoding_is_found_even_late_in_a_file(tmp_path, encoding, words):
    content = "2026-01-01 10:00,17\n" * 4000 + f"2026-01-02 11:00,{words}\n" * 20
    (tmp_path / "a").write_bytes(content.encode(encoding))
    with open_text(tmp_path / "a", "", account := ReadingReport()) as stream:
        assert stream.read()[-999:] == content[-999:]
    assert len(account.lines()) == (not encoding.startswith("utf"))


def test_an_unclear_encoding_names_its_setting(tmp_path):
    (tmp_path / "a").write_bytes("1,М\n2,Ж\n".encode("cp1251"))
    with pytest.raises(ConfigError, match="--set encoding="), open_text(tmp_path / "a", "", ReadingReport()):
        pass
    with open_text(tmp_path / "a", "cp1251", ReadingReport()) as stream:
        assert stream.read() == "1,М\n2,Ж\n"


PIECES = [
    "the queen",
    " ",
    "  ",
    "\n",
    "\n\n",
    "<|im_start|>",
    "日本語",
    "12345",
    "é",
    "🙂",
    "It's",
    ".",
    "a\0b",
]


@pytest.mark.parametrize("family", FAMILIES)
def test_tokenising_in_blocks_is_tokenising_at_once(tmp_path, monkeypatch, family):
    encoder = TextEncoder(tokenizer(family), "</s>")
    for seed in range(20):
        rng = Random(seed)
        content = "".join(rng.choices(rng.sample(PIECES, 5), k=300))
        monkeypatch.setattr(documents, "BLOCK_BYTES_MAX", rng.randint(40, 300))
        monkeypatch.setattr(documents, "SEARCH_BYTES", 16)
        stored = documents.Text(tmp_path / "t", (tmp_path / "t").write_bytes(f"{content}\0".encode()), "")
        tokens = documents.TextTokens(stored, encoder, "t")
        whole = [one for part in content.split("\0") for one in (*encoder.tokenizer.encode(part).ids, 2)]
        assert [one for at in range(len(stored)) for one in tokens.block(at)] == whole, seed
        window = DocumentWindows(encoder, 30)(stored.file.read_bytes(), 7)(3, 0).tolist()
        assert window[: len(encoder.begin)] == encoder.begin
        assert str(window[1:])[1:-1] in str(whole), seed


def divided(source, **how):
    texts, account = documents.divide(collect(source, Reader(**how)))
    return [one.file.read_bytes().decode().split("\0")[:-1] for one in texts.values()], account


def test_whole_records_are_held_out_with_their_duplicates(tmp_path):
    texts = [f"#{at} {' '.join(map(str, Random(at).sample(range(10**4), 12)))}" for at in range(200)]
    parts, _ = divided(write_records(tmp_path / "a.jsonl", texts * 2))
    assert sorted(one for part in parts for one in part) == sorted(texts * 2)
    assert sum(len(set(one)) for one in parts) == 200
    assert sum(map(len, parts[1:])) >= 2 * 14  # a tenth of them, by lot


def test_a_long_text_is_held_out_in_passages_and_never_spliced(tmp_path):
    (tmp_path / "a.txt").write_text(whole := " ".join(map(str, range(10_000, 30_000))))
    pieces = [one for part in divided(tmp_path / "a.txt")[0] for one in part]
    assert "".join(sorted(pieces, key=whole.index)) == whole


def test_the_users_splits_are_respected(tmp_path):
    write_records(tmp_path / "set" / "poems_train.jsonl", records(100))
    write_records(tmp_path / "set" / "poems_test.jsonl", records(130)[98:])
    (train, validation, test), account = divided(tmp_path / "set")
    assert (sorted(train + validation), test) == (sorted(records(98)), records(130)[98:])
    assert account.lines()[0].startswith("left out 2 records (poems_train.jsonl line 99,")
    assert len(divided(tmp_path / "set", splits=False)[0][2]) < 12


def test_an_edit_leaves_a_running_trainer_its_text(tmp_path):
    cfg = configured(write_story(tmp_path / "a.txt"))
    before = (running := text.data(cfg, "test"))[0]
    write_story(tmp_path / "a.txt", seed=1)
    assert not text.data(cfg, "test")[0].equal(before)
    assert running[0].equal(before)
