"""A folder is judged by its bytes, names divide it only if they were meant to, and no wrapping is trained."""

import csv
import gzip
import io
import json
from random import Random

import pytest
from warcio.warcwriter import WARCWriter

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.records.collection import Reader, collect
from p2ptrain.protocol.errors import ConfigError
from tests.tasks.crawls import Language, folder_of, read

SAY = Language(0)
TEXTS = [SAY.document(8) for _ in range(12)]
NOTES = {f"posts/{at:02}.md": one for at, one in enumerate(TEXTS)}


def splits_in(folder, names, **how):
    files = dict(zip(names.split("|"), TEXTS, strict=False))
    return sorted(collect(folder_of(folder, files), Reader(**how)).index()[:, 2].tolist())


@pytest.mark.parametrize(
    ("names", "wanted", "earlier"),
    [
        ("The Night Train.txt|The Acid Test.txt|Dev and the River.txt|Lights.txt", [0] * 4, [0, 0, 1, 2]),
        ("dev/a.md|garden/b.md", [0, 0], [0, 1]),
        ("train.txt|test.txt|more.txt", [0, 0, 0], [0, 0, 2]),
        ("test.txt|valid.txt", [0, 0], [0, 0]),
        ("wiki.train.txt|wiki.valid.txt|wiki.test.txt|README.md", [0, 1, 2], [0, 1, 2]),
        ("train/a.txt|train/b.txt|test/c.txt", [0, 0, 2], [0, 0, 2]),
    ],
)
def test_names_divide_only_if_every_file_has_one(tmp_path, names, wanted, earlier):
    assert splits_in(tmp_path / "a", names) == wanted
    assert splits_in(tmp_path / "a", names, is_earlier=True) == earlier


def test_a_file_that_is_left_out_does_not_undo_the_division(tmp_path):
    folder = folder_of(tmp_path / "a", {"info.json": '{"rows": 2, "version": 1}', "get.py": "import os"})
    assert splits_in(folder, "train.txt|test.txt") == [0, 2]


STRAYS = {
    "tsconfig.json": '{\n  // strict\n  "a": 1,\n}\n',
    "ids.csv": "id,parent\n1,2\n3,4\n",
    "half.jsonl": '{"text": "the first record"}\n{"text": \n',
    "unclear.txt": "1,М\n2,Ж\n".encode("cp1251"),
    "cut.txt.gz": gzip.compress(b"some words")[:-9],
    "cut.zip": b"PK\3\4 and no more",
    "feed.xml": "<?xml version='1.0'?><rss/>",
    **{f"tool{at}.py": "import os" for at in range(5)},
}


def test_all_stray_files_are_named_and_nothing_of_them_is_read(tmp_path):
    texts, said = read(folder_of(tmp_path / "a", NOTES | STRAYS))
    assert texts == TEXTS
    assert [one for one in STRAYS if one not in said] == []


@pytest.mark.parametrize("name", ["b.json", "b.pdf", "b.xml", "b.log"])
def test_it_stops_if_over_a_quarter_of_the_text_would_be_left_out(tmp_path, name, capsys):
    size = sum(map(len, TEXTS))
    content = b"%PDF-1.4\n\0\1\2" if name == "b.pdf" else b"{ / "
    assert (
        read(folder_of(tmp_path / "less", NOTES | {name: content.ljust(size * 3 // 10, b"\1")}))[0] == TEXTS
    )
    folder = folder_of(tmp_path / "more", NOTES | STRAYS | {name: content.ljust(size * 4 // 10, b"\1")})
    with pytest.raises(ConfigError, match=rf"(?s){name}.*--set files="):
        read(folder)
    said = capsys.readouterr().err
    assert [one for one in STRAYS if one not in said] == []
    assert read(folder, files="*.MD")[0] == TEXTS
    assert read(folder, files="posts/00.md, tool1.py")[0] == [TEXTS[0], "import os"]


def test_pictures_and_backups_are_no_lost_text(tmp_path):
    others = {"a.png": b"\x89PNG\r\n\x1a\n" + Random(0).randbytes(90_000), "all.bak": "".join(TEXTS)}
    assert read(folder_of(tmp_path / "a", NOTES | others))[0] == TEXTS


def test_a_source_tree_is_trained_on_its_code(tmp_path):
    code = {f"src/m{at}.py": f"def f{at}():\n    return {one!r}" for at, one in enumerate(TEXTS[1:9])}
    folder = folder_of(tmp_path / "a", code | {"README.md": TEXTS[0], "setup.cfg": "[a]"})
    assert read(folder)[0] == [*code.values(), TEXTS[0]]
    assert read(folder, is_earlier=True)[0] == [TEXTS[0]]
    (folder / "src/m0.py").write_text("pass")
    assert read(folder)[0][0] == "pass"


def crawl(kind="conversion", media="text/plain"):
    writer = WARCWriter(out := io.BytesIO())
    writer.write_record(writer.create_warcinfo_record("a", {"software": "a crawler"}))
    for at, one in enumerate(TEXTS):
        content = f"{one}\n".encode()
        how = {"payload": io.BytesIO(content), "length": len(content), "warc_content_type": media}
        writer.write_record(writer.create_warc_record(f"https://example.org/{at}", kind, **how))
    return out.getvalue()


SIGNED = [f"{one} Salt & pepper < 5." for one in TEXTS]
ESCAPED = [one.replace("&", "&amp;").replace("<", "&lt;") for one in SIGNED]
LINES = [SAY.sentence() for _ in range(59)]
MARK = "\n*** {} OF THE PROJECT GUTENBERG EBOOK A ***\n\n"
WRAPPED = {
    "a.warc.wet.gz": (crawl(), TEXTS),
    "crawl.txt": (gzip.decompress(crawl()), TEXTS),
    "wiki_00": ("".join(f'<doc id="1" title="A">\n{one}\n</doc>\n' for one in ESCAPED), SIGNED),
    "wiki_01": (
        "\n".join(json.dumps({"id": 1, "revid": 1, "url": "", "title": "A", "text": one}) for one in ESCAPED),
        SIGNED,
    ),
    "11-0.txt": (
        f"\ufeffFor anyone.\n{MARK.format('START')}{TEXTS[0]}\n{MARK.format('END')}Give!".replace(
            "\n", "\r\n"
        ),
        TEXTS[:1],
    ),
    "joined.txt": (
        f"{MARK.format('START')}A book\n{MARK.format('END')}{'other text ' * 3000}",
        ["A book", "other text " * 3000],
    ),
    "part.htm": (f"<div>{ESCAPED[1].replace('\n\n', '<p>')}</div>", SIGNED[1:2]),
    "a.html": (
        "<!DOCTYPE html>\n<title>A</title><script>a < b</script><nav><a>Home</a></nav>\n<p>"
        + ESCAPED[0].replace(" ", "\n  ").replace("\n\n", "</p>\n<p>").replace("pepper", "<i>pep</i>per"),
        SIGNED[:1],
    ),
    "a.srt": (
        "".join(
            f"{at + 1}\n00:00:{at:02},000 --> 00:00:{at:02},900\n<i>{one}</i>\n\n"
            for at, one in enumerate(LINES)
        ),
        ["\n".join(LINES)],
    ),
    "a.vtt": (
        "WEBVTT\n\n"
        + "".join(f"00:{at:02}.000 --> 00:{at:02}.900\n{one}\n\n" for at, one in enumerate(LINES)),
        ["\n".join(LINES)],
    ),
}


@pytest.mark.parametrize("name", WRAPPED)
def test_only_the_text_in_a_wrapping_is_read(tmp_path, name):
    content, wanted = WRAPPED[name]
    folder = folder_of(tmp_path / "a", {name: content})
    assert read(folder)[0] == read(folder / name)[0] == wanted
    assert read(folder / name, is_earlier=True)[0] != wanted, "a stored swarm's text has changed"


@pytest.mark.parametrize(
    ("content", "converter"),
    [
        (crawl("resource", "text/html"), "trafilatura"),
        ("12/31/25, 9:05\u202fPM - Ana: {}\nand more\n", "whatstk"),
        ("\u200e[31.12.25, 21:05:33] Ana: {}\n", "whatstk"),
        ("2025/12/31 21:05 - Ana: {}\r\n", "whatstk"),
        ("=" * 62 + "\nGuild: A\n{}\n", "DiscordChatExporter"),
        ("[21:05] <ana> {}\n", "CSV"),
        ('<?xml version="1.0"?>\n<TEI><p>{}</p></TEI>\n', "pandoc"),
        ('<?xml version="1.0"?>\n<mediawiki xmlns="">{}\n', "WikiExtractor"),
        ("From a@example.org Thu Jan  1 00:00:00 2026\nSubject: {}\n\n", "mailbox"),
        ("# text = {}\n1\tA\ta\tDET\t_\t_\t0\troot\t_\t_\n\n", "udapy"),
        ("17\t{}\n", "cut -f2"),
        ('{{\n "cells": ["{}"]}}\n', "nbconvert"),
    ],
    ids=range(12),
)
def test_another_wrapping_is_refused_with_its_converter(tmp_path, content, converter):
    content = content if isinstance(content, bytes) else "".join(map(content.format, LINES))
    with pytest.raises(ConfigError, match=converter):
        read(folder_of(tmp_path / "a", {"a.txt": content}))


@pytest.mark.parametrize(
    "start",
    [
        "From here on\nNote: a",
        "1\nOne",
        "12/31/25, 9:05 - A diary",
        "<b>Bold</b>",
        "WARC is a format",
        "1\tA\n2\tB",
        "# A",
    ],
)
def test_a_text_that_only_begins_alike_is_read_as_it_is(tmp_path, start):
    assert read(folder_of(tmp_path / "a", {"a.txt": f"{start}\n{TEXTS[0]}"}))[0] == [f"{start}\n{TEXTS[0]}"]


CHAT = [one for line in LINES for one in (("heron", line), ("otter", SAY.rng.choice(["yes", "no", "7"])))]


def table(header, rows, separator=","):
    csv.writer(out := io.StringIO(), delimiter=separator).writerows([header.split(), *rows])
    return out.getvalue()


def at_time(at):
    return f"2026-01-01T{at // 60:02}:{at % 60:02}:00+00:00"


CHATS = {
    "discord.csv": table(
        "AuthorID Author Date Content Attachments",
        [(1, who, at_time(at), said, "") for at, (who, said) in enumerate(CHAT)],
    ),
    "newest-first.csv": table(
        "date username message", [(at_time(at), *one) for at, one in enumerate(CHAT)][::-1], ";"
    ),
    "a.tsv": table("Speaker Text", [(f"{who} ", said) for who, said in CHAT], "\t"),
    "a.jsonl": "\n".join(json.dumps({"author": {"name": who}, "body": said}) for who, said in CHAT),
    "slack.json": json.dumps(
        [
            {"user": "U1", "subtype": "channel_join", "text": "<@U1> has joined", "ts": "1.0"},
            *(
                {"user": "U1", "user_profile": {"real_name": who}, "text": said, "ts": f"{at + 2}.0"}
                for at, (who, said) in enumerate(CHAT)
            ),
        ]
    ),
}


@pytest.mark.parametrize("name", CHATS)
def test_records_with_a_sender_and_a_text_are_a_chat(tmp_path, name):
    export = json.dumps({"messages": [{"from": who, "text": said} for who, said in CHAT]})
    folder = folder_of(tmp_path / "a", {"result.json": export, name: CHATS[name]})
    assert read(folder / name)[0] == read(folder / "result.json")[0]
    assert "\n".join(read(folder / name)[0]).splitlines() == [f"{who}: {said}" for who, said in CHAT]


@pytest.mark.parametrize(
    ("header", "rows", "how"),
    [
        ("author title text", [("Ana", "A", one) for one in LINES], {}),
        ("author text", [("Ana", one) for one in TEXTS], {}),
        ("author text", list(enumerate(LINES)), {}),
        ("author text", [("", one) for one in LINES], {}),
        ("author text", CHAT, {"field": "text"}),
        ("author text", CHAT, {"is_earlier": True}),
    ],
    ids=["poems", "articles", "quotations", "no authors", "a named field", "a stored swarm"],
)
def test_other_records_with_an_author_stay_documents(tmp_path, header, rows, how):
    assert read(folder_of(tmp_path / "a", {"a.csv": table(header, rows)}), **how)[0] == [
        one[-1] for one in rows
    ]
