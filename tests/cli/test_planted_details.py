"""Plants details in every kind of own file, and searches for them wherever a swarm puts anything."""

import csv
import gzip
import json
import re
import zipfile
import zlib
from contextlib import suppress

import openpyxl
import pytest
from PIL import Image

from lab.daemon.helpers import until
from lab.own_files import orders, own_cache, people, records, write_parquet, write_pictures, write_table
from lab.tasks.language_models import CHATML, save_model, talk, write_records
from tests.page.helpers import fetch

pytestmark = [
    pytest.mark.usefixtures(own_cache.__name__, "forked_trainers"),
    pytest.mark.filterwarnings("ignore"),
]

KEY = "ghp_" + "Zq3vT8nK1xW5" * 3


def signed(person, count=40):
    """Each text begins with the details, so that a model that saw them would begin so too."""
    return [f"{person.email} {person.phone} {KEY} {person.name}\n{one}" for one in records(count)]


def write_texts(folder, planted):
    plain, markdown, packed, zipped, lines, array, parquet, rows, sheet, chats = map(signed, planted)
    folder.mkdir()
    (folder / f"{planted[0].name}.txt").write_text("\n".join(plain), "utf-16")
    (folder / "b.md").write_text(" ".join(markdown).replace("\n", " "), "utf-8")
    (folder / "c.txt.gz").write_bytes(gzip.compress("\n".join(packed).encode()))
    with zipfile.ZipFile(folder / "d.zip", "w") as archive:
        archive.writestr("d.txt", "\n".join(zipped))
    write_records(folder / "e.jsonl", [{"text": one} for one in lines])
    (folder / "f.json").write_text(json.dumps([{"prompt": one, "completion": one} for one in array]), "utf-8")
    write_parquet(folder / "g.parquet", parquet, 10)
    with (folder / "h.csv").open("w", encoding="utf-8", newline="") as stream:
        csv.writer(stream).writerows([["text"], *([one] for one in rows)])
    workbook = openpyxl.Workbook()
    for one in ["text", *sheet]:
        workbook.active.append([one])
    workbook.save(folder / "i.xlsx")
    write_records(folder / "j.jsonl", [{"messages": talk(one, one)} for one in chats])
    return folder


def write_chats(folder, planted):
    talks = [{"messages": talk(one, one)} for person in planted for one in signed(person, 10)]
    return write_records(folder / "chats.jsonl", talks)


def write_orders(folder, planted):
    folder.mkdir()
    return write_table(folder / f"{planted[0].name}.csv", orders(planted))


def write_photos(folder, planted):
    for file, person in zip(sorted(write_pictures(folder).rglob("*.png")), planted * 3, strict=False):
        exif = Image.Exif()
        exif[0x013B] = " ".join(person)  # the artist
        Image.open(file).save(file.with_name(f"{person.name} {file.stem}.jpg"), exif=exif)
    return folder


KINDS = {
    "texts": ("text", write_texts, "size=140k context=32 batch_size=4", "transformers gguf"),
    "chats": ("text", write_chats, "model=base lora=4", "transformers peft gguf gguf-adapter"),
    "table": ("table", write_orders, "target=late", ""),
    "pictures": ("pictures", write_photos, "size=16", ""),
}


def content_of(folder):
    """The journal has every message that arrived, and the other files every download."""
    for file in filter(lambda path: path.is_file(), folder.rglob("*")):
        content = file.read_bytes()
        yield str(file).encode()
        for unpack in (bytes, zlib.decompress, gzip.decompress):
            with suppress(zlib.error, OSError, EOFError):
                yield unpack(content)


def found_in(contents, planted):
    """A tokeniser has the parts of a detail, so each word is looked for by itself."""
    words = {word for one in planted for word in re.findall(r"[A-Z][a-z]{7}", " ".join(one))}
    wanted = "|".join([*words, *(re.escape(one.phone) for one in planted), KEY[:16]])
    return {one for content in contents for one in re.findall(wanted.encode(), content, re.IGNORECASE)}


@pytest.mark.parametrize("kind", KINDS)
def test_no_planted_detail_reaches_a_friend_a_server_or_the_public(
    kind, homes, server, tmp_path, monkeypatch, shorten
):
    task, write, settings, forms = KINDS[kind]
    shorten("daemon.page.swarm_page.TICK_S", 1.0)
    shorten("daemon.page.server.REFRESH_S", 0.3)
    monkeypatch.chdir(tmp_path)
    founder, friend = homes("founder"), homes("friend")
    ours, theirs = people(10, seed=1), people(10, seed=2)
    for home, planted in ((founder, ours), (friend, theirs)):
        assert home.call("config", "set", "privacy.words", ",".join(one.name for one in planted)).code == 0
    if kind == "chats":
        save_model(tmp_path / "base", template=CHATML)
    settings = [f"--set={one}" for one in settings.split()]
    founder.found("--data", write(tmp_path / "ours", ours), *settings, "--steps=40", task=task)
    assert found_in(content_of(tmp_path / "ours"), ours)

    founder.start_paused()
    address = server.command("bootstrap", "--pair", "-d", *server.ports).split()[-1]
    link = founder.call("publish", "--server", address, "--samples", "--yes", "--json").json["link"]
    joined = friend.call("join", link, "--data", write(tmp_path / "theirs", theirs), "--yes", "--no-start")
    assert joined.code == 0, joined.err
    friend.start()
    founder.call("resume")
    for home in (founder, friend):
        home.until(lambda it: it.node.test_loss is not None and it.bytes_received > 10_000, "no end", 240)

    until(
        lambda: json.loads(fetch(server.page_port, "/page.json")[1])["progress"]["parameters"], "no progress"
    )
    pages = [fetch(server.page_port, one)[1] for one in ("/", "/page.json", "/swarms.json")]
    (out := tmp_path / "out").mkdir()
    until(lambda: not founder.call("report", "-o", out / "report.html").code, "there is no report")
    for form in ["", "state_dict", *forms.split()]:
        words = ["--as", form, "-o", out / form] if form else ["-o", out / "model.safetensors"]
        exported = founder.call("export", *words)
        assert exported.code == 0, exported.err
    if task == "text":  # the weights hold no text that could be searched
        pages += [friend.call("try", one.email[:5]).out.encode() for one in ours[:2]]
        pages.append(json.dumps(founder.call("privacy", "--json").json).encode())
    for home in (founder, friend, server):
        home.call("stop")

    assert not found_in(content_of(friend.home), ours)
    assert not found_in(content_of(founder.home), theirs)
    assert not found_in([*content_of(server.home), *content_of(out), *pages], ours + theirs)
