"""No scored text is trained on, however a corpus repeats itself, and little else is lost."""

import json
import lzma
from dataclasses import replace
from pathlib import Path

import pytest

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data import reader
from p2ptrain.data.personal.rules import Rules
from p2ptrain.data.shards import holding
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.data.storage import supply
from p2ptrain.data.storage.index import load_index
from p2ptrain.data.tokens import documents, drawing, repeats, sieve
from p2ptrain.data.tokens.corpus import Corpus
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.tasks import text
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders, mix
from tests.tasks.crawls import ALPHABETS, Language, divided, folder_of, leaked, runs

SEEDS = range(6)


def as_records(texts):
    return "".join(json.dumps({"text": one}) + "\n" for one in texts)


def repeated_lines(say):
    lines = [say.sentence(6, 20) for _ in range(say.rng.choice([200, 800]))]
    weights = say.rng.choice([None, [1 / (1 + at) for at in range(len(lines))]])
    return {"a.txt": "\n".join(say.rng.choices(lines, weights, k=len(lines) * say.rng.choice([2, 4, 20])))}


def repeated_sentences(say):
    pool = [say.sentence(12, 20) for _ in range(600)]
    return {"a.jsonl": as_records(" ".join(say.rng.choices(pool, k=8)) for _ in range(300))}


def copied_documents(say):
    texts = [say.document() for _ in range(80)]
    copies = [f"{say.sentence()}\n{one}" for one in say.rng.choices(texts, k=40)]
    return {"a.txt": "<|endoftext|>".join(texts + texts[::3]), "b.jsonl": as_records(copies)}


def editions(say):
    books = [say.document(60) for _ in range(3)]
    return {f"{at}-{n}.txt": say.edition(one) if n else one for at, one in enumerate(books) for n in range(3)}


def own_test_file(say):
    tested = say.document(30)
    return {"train.txt": f"{say.document(150)}\n\n{say.edition(tested)}", "test.txt": tested}


@pytest.fixture(params=[False, True], ids=["short", "as if long"])
def is_long(request, monkeypatch):
    if request.param:
        monkeypatch.setattr(sieve, "PROBED_BYTES", 1)
        monkeypatch.setattr(sieve, "SCREENED_BYTES", 0)
        monkeypatch.setattr(documents, "CHUNK_BYTES", 20_000)
    return request.param


@pytest.mark.parametrize(
    "kind", [repeated_lines, repeated_sentences, copied_documents, editions, own_test_file]
)
def test_under_a_hundredth_of_the_held_out_text_is_trained_on(tmp_path, kind, is_long):
    for seed in SEEDS:
        # A long text is first probed as it stands, which sees through the case of Latin letters only.
        files = kind(
            Language(seed, ALPHABETS[0 if is_long and kind in (editions, own_test_file) else seed % 3])
        )
        trained, *held = divided(folder_of(tmp_path / str(seed), files))
        assert leaked(trained, *held) < 0.01, seed
        assert len(set(runs(trained))) > 0.5 * len(set(runs("\0".join((trained, *held))))), seed


def test_without_the_sieve_those_corpora_leak(tmp_path, monkeypatch):
    monkeypatch.setattr(sieve.Sieve, "sifted", lambda _, chunk: chunk)
    for kind in (repeated_lines, repeated_sentences, copied_documents, editions, own_test_file):
        assert leaked(*divided(folder_of(tmp_path / kind.__name__, kind(Language(0))))) > 0.1


def test_short_lines_and_a_script_without_spaces_are_sifted_too(tmp_path):
    rng = (say := Language(0)).rng
    chinese = [
        "".join(map(chr, rng.choices(range(0x4E00, 0x5E00), k=rng.randint(9, 40)))) for _ in range(400)
    ]
    short = [one for _ in range(900) if len(one := say.sentence(4, 6)) > 22]
    for at, lines in enumerate((chinese, short)):
        source = folder_of(tmp_path / str(at), {"a.txt": "\n".join(rng.choices(lines, k=4 * len(lines)))})
        trained, *held = (set(one.replace("\0", "\n").split("\n")) - {""} for one in divided(source))
        assert not trained & (held[0] | held[1])
        assert trained | held[0] | held[1] <= set(lines)


def test_a_corpus_without_repeats_loses_under_a_hundredth(tmp_path, is_long):
    manual = lzma.decompress((Path(__file__).parent / "python-manual" / "lines.txt.xz").read_bytes())
    corpora = [{"a.txt": manual.decode()}]
    for seed in SEEDS:
        say = Language(seed, ALPHABETS[seed % 3])
        corpora.append({f"{at}.txt": say.document(300 // 4 ** (seed % 4)) for at in range(4 ** (seed % 4))})
    for at, files in enumerate(corpora):
        trained, *held = map(len, divided(folder_of(tmp_path / str(at), files)))
        assert trained > 0.99 * (sum(map(len, files.values())) - sum(held)), at


def test_a_common_phrase_stays(tmp_path):
    say, phrase = Language(0), "once upon a time there was a little girl who loved"
    texts = [f"{say.sentence()} {phrase} {say.paragraph()}" for _ in range(400)]
    parts = divided(folder_of(tmp_path / "a", {"a.jsonl": as_records(texts)}))
    assert "".join(parts).count(phrase) == 400


def test_friends_hold_out_alike_what_they_share(tmp_path):
    for seed in SEEDS:
        say = Language(seed)
        shared = [say.document(say.rng.choice([1, 2, 3])) for _ in range(100)] + [say.document(200)]
        parts = []
        for count in (50, 400):
            texts = shared + [say.document(2) for _ in range(count)]
            say.rng.shuffle(texts)
            parts.append(divided(folder_of(tmp_path / f"{seed}-{count}", {"a.jsonl": as_records(texts)})))
        assert leaked(parts[0][0], *parts[1][1:]) == leaked(parts[1][0], *parts[0][1:]) == 0


def test_friends_hold_out_a_chat_alike_whatever_their_pseudonyms(tmp_path):
    say = Language(0)
    messages = [
        {"from": say.rng.choice(["Ana", "Ben"]), "text": f"<{at}> {say.sentence()}"} for at in range(2000)
    ]
    source = folder_of(tmp_path / "a", {"result.json": json.dumps({"messages": messages})})
    tests = [divided(source, replacing=Rules(details=True, secret=one))[2] for one in "xy"]
    assert tests[0] != tests[1]
    assert len({tuple(word for word in one.split() if word.startswith("<")) for one in tests}) == 1


def configured(tmp_path, source, **settings):
    swarm_files.use(tmp_path / "files")
    folders.set_user_data(str(source))
    return text.task.configure({"size": "140k", **settings})


def texts_of(cfg):
    return [one.file.read_text("utf-8") for one in reader._texts(reader._own(cfg)).values()]


def test_the_plan_counts_repeated_text_once(tmp_path):
    say = Language(0)
    lines = [say.sentence() for _ in range(600)]
    book = "\n\n".join(" ".join(lines[at : at + 5]) for at in range(0, 600, 5))
    corpora = (
        {"a.txt": "\n".join(lines)},
        {"a.txt": "\n".join(say.rng.sample(lines * 12, 7200))},
        {"a.txt": book, "b.txt": book.upper().replace(" ", "\n", 5000), "c.txt": book.replace(" ", "  ")},
    )
    for at, files in enumerate(corpora):
        folders.set_user_data(str(folder_of(tmp_path / str(at), files)))
        assert reader.survey(text.Config()).text_bytes == pytest.approx(len(book), rel=0.35 if at else 0.01)


def test_repeats_are_estimated_from_a_sample_of_a_long_text(tmp_path, monkeypatch):
    monkeypatch.setattr(repeats, "MIB", 10_000)
    say = Language(0)
    lines = [say.sentence() for _ in range(12_000)]
    for count in (200, 12_000):
        file = tmp_path / str(count)
        size = file.write_text("\n".join(lines[at % count] for at in range(12_000)))
        distinct = repeats.in_corpus(Corpus(file, size, "")).distinct_bytes
        assert size * count / 12_000 <= 1.05 * distinct <= 1.05 * size * (count / 12_000 + 0.03)


def test_a_test_file_that_is_the_training_text_is_refused(tmp_path):
    book = (say := Language(0)).document(60)
    with pytest.raises(ConfigError, match="splits=false"):
        divided(folder_of(tmp_path / "a", {"train.txt": book, "test.txt": say.edition(book)}))


def test_of_a_long_test_file_a_sample_is_scored_and_none_is_trained(tmp_path, monkeypatch):
    monkeypatch.setattr(drawing, "HELD_BYTES_MAX", 20_000)
    tested = (say := Language(0)).document(300)
    trained, _, test = divided(folder_of(tmp_path / "a", {"train.txt": say.document(90), "test.txt": tested}))
    assert len(test) == pytest.approx(20_000, rel=0.25)
    assert leaked(trained, tested) == 0


def test_a_text_with_nothing_left_to_train_on_gets_a_caveat(tmp_path):
    say = Language(0)
    for count, has_caveat in (1, True), (300, False):
        lines = [say.sentence() for _ in range(count)]
        source = folder_of(tmp_path / str(count) / "a", {"a.txt": "\n".join(say.rng.choices(lines, k=900))})
        assert bool(text.data(configured(source.parent, source), "test").caveats) == has_caveat


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("has_news", [False, True])
def test_a_log_of_one_form_is_not_cut_to_stubs_and_with_news_it_is_still_sifted(tmp_path, seed, has_news):
    say = Language(seed)
    form = "Pump {} of the {} hall was checked by the night shift, who found the pressure {} and signed "
    form += f"the book. {say.sentence()}"
    choices = "ABCD", ("north", "south"), ("low", "right")
    lines = [form.format(*map(say.rng.choice, choices)) for _ in range(3000)]
    lines += [say.sentence() for _ in range(1000 * has_news)]
    say.rng.shuffle(lines)
    source = folder_of(tmp_path / "a", {"a.txt": "\n".join(lines)})
    if has_news:
        assert not text.data(configured(source.parent, source), "test").caveats
    else:
        assert "night shift" in divided(source)[0]


def test_a_shard_from_the_hub_loses_its_copies():
    held, other = (say := Language(0)).document(), say.document()
    shard = f"{other}\0{held.upper()}\0\1{json.dumps(held)}\0".encode()
    left = holding.without(shard, set(), holding.sieve([held.encode()]))
    assert left == f"{other}\0\1{json.dumps(held)}\0".encode()


def test_one_source_does_not_train_on_what_another_holds_out(tmp_path):
    book = (say := Language(0)).document(100)
    folder_of(tmp_path, {"a.txt": book, "b.txt": say.edition(book)})
    both = mix.encode([mix.Choice(str(tmp_path / one)) for one in ("a.txt", "b.txt")])
    cfg = configured(tmp_path, both, data="shared")
    shards = [one for source in load_index(cfg.shards).sources for one in source.shards]
    trained = b"\0".join(supply.unpack(supply.read(one.reference)) for one in shards)
    assert leaked(trained.decode(), *(one.decode() for one in reader.held_out(cfg))) < 0.01


@pytest.mark.parametrize("kind", ["own", "same"])
def test_a_stored_swarm_keeps_its_draw_and_is_told_of_its_copies(tmp_path, kind):
    """By position, the second of some documents was for validation, and the third for testing."""
    say = Language(0)
    texts = [say.document(2) for _ in range(200)]
    for name, more in ("clean", []), ("copied", [one.upper() for one in texts]):
        source = folder_of(tmp_path / name / "a", {"a.jsonl": as_records(texts + more)})
        cfg = replace(configured(source.parent, source, data=kind, reader=4), reader=0)
        trained, *held = texts_of(cfg)
        assert [one.partition("\0")[0] for one in held] == texts[1:3]
        assert sorted("".join([trained, *held]).split("\0")[:-1]) == sorted(texts + more)
        assert bool(text.data(cfg, "test").caveats) == bool(more)


def test_a_stored_swarms_later_stage_holds_out_nothing_that_was_trained_on(tmp_path):
    source = folder_of(tmp_path / "a", {"a.txt": Language(0).document(300)})
    before = texts_of(cfg := configured(tmp_path, source, reader=4))
    after = texts_of(replace(cfg, reader=5))
    assert dict(zip(SPLITS[1:], after[1:], strict=True)) == dict(zip(SPLITS[1:], before[1:], strict=True))
