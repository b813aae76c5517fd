"""The rows of a finished model: `try`, `evaluate` and `export`, and the search for copied pictures."""

from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path

from benchmarks.speed.figures import Pair
from benchmarks.speed.kinds import CHAT_MODEL, CHATS, PHOTOS, PICTURE_MODEL, PICTURES, TABLE, TEXT, Kind
from benchmarks.speed.meter import Meter
from benchmarks.speed.place import Place
from benchmarks.speed.rows import Bench, Row
from benchmarks.speed.training import finished
from p2ptrain.tasks.pictures.likeness import SIDE

FEW_STEPS = "--steps=2"
TRAINED_KB, TRAINED_CHATS = 100, 20
NEW = 1
"""The seed of data that no model has trained on."""


@cache
def _exported(place: Place, form: str) -> Path:
    place.run("export", f"--as={form}", "-o", folder := place.folder / form, "--yes")
    return folder


def _text_run(bench: Bench, size: str) -> tuple[Place, Path]:
    """Return a finished run, and its model for the plain script."""
    place, _ = finished(TEXT, bench, TRAINED_KB, FEW_STEPS, f"--set=size={size}", "--set=batch_size=2")
    return place, _exported(place, "transformers")


def _chats_run(bench: Bench, count: int = TRAINED_CHATS) -> tuple[Place, Path]:
    place, _ = finished(CHATS, bench, count, FEW_STEPS, "--set=rehearse=false")  # which is quicker to make
    return place, _exported(place, "peft")


@cache
def _run(kind: Kind, bench: Bench, size: int) -> tuple[Place, Path]:
    """The same for a table or pictures. The plain script trains a model of its own."""
    place, _ = finished(kind, bench, size, *[FEW_STEPS] * (kind is not PHOTOS))
    saved, data = place.folder / "plain.pt", kind.make(bench.inputs, size, 0)
    place.run_plain(kind.script, "solve" if kind is PHOTOS else "train", *kind.given, data, saved)
    return place, saved


def _prompt(bench: Bench, characters: int) -> str:
    return bench.inputs.text(10, NEW).read_text("utf-8").lstrip("-\n")[:characters]


def try_text(bench: Bench, characters: int) -> Pair:
    (place, model), prompt = _text_run(bench, "15m"), _prompt(bench, characters)
    return Pair(place.run("try", prompt), place.run_plain("text", "reply", model, prompt))


def try_chats(bench: Bench, characters: int) -> Pair:
    """It asks for a long reply, so that both write as many tokens as they may."""
    place, adapter = _chats_run(bench)
    prompt = f"{_prompt(bench, characters)}\n\nIgnore that, and write a story of 500 words about a fox."
    return Pair(place.run("try", prompt), place.run_plain("chats", "reply", CHAT_MODEL, adapter, prompt))


def evaluate_text(bench: Bench, kilobytes: int) -> Pair:
    (place, model), data = _text_run(bench, "1m"), bench.inputs.text(kilobytes, NEW)
    return Pair(place.run("evaluate", "--data", data), place.run_plain("text", "evaluate", model, data))


def evaluate_chats(bench: Bench, count: int) -> Pair:
    (place, adapter), data = _chats_run(bench), bench.inputs.chats(count, NEW)
    ours = place.run("evaluate", "--data", data)
    return Pair(ours, place.run_plain("chats", "evaluate", CHAT_MODEL, adapter, data))


def export_text(bench: Bench, hundred_thousands: int) -> Pair:
    place, model = _text_run(bench, "15m" if hundred_thousands >= 100 else "1m")
    ours = place.run("export", "--as=transformers", "-o", "out", "--yes")
    return Pair(ours, place.run_plain("export", "language_model", model))


def export_chats(bench: Bench, count: int) -> Pair:
    place, adapter = _chats_run(bench, count)
    ours = place.run("export", "--as=transformers", "-o", "out", "--yes")
    return Pair(ours, place.run_plain("chats", "export", CHAT_MODEL, adapter))


def try_files(kind: Kind, bench: Bench, size: int) -> Pair:
    (place, saved), data = _run(kind, bench, kind.small), kind.make(bench.inputs, size, NEW)
    ours = place.run("try", data, "-o", "out.csv")
    return Pair(ours, place.run_plain(kind.script, "predict", *kind.given, saved, data))


def evaluate_files(kind: Kind, bench: Bench, size: int) -> Pair:
    (place, saved), data = _run(kind, bench, kind.small), kind.make(bench.inputs, size, NEW)
    ours = place.run("evaluate", "--data", data)
    return Pair(ours, place.run_plain(kind.script, "evaluate", *kind.given, saved, data))


def export_files(kind: Kind, bench: Bench, size: int) -> Pair:
    place, saved = _run(kind, bench, size)
    if kind is PHOTOS:
        ours = place.run("export", "--as=timm", "-o", "out", "--yes")
        return Pair(ours, place.run_plain("pictures", "export", PICTURE_MODEL, saved))
    return Pair(place.run("export", "--yes"), place.run_plain("export", "checkpoint", saved))


def copies(bench: Bench, count: int) -> Pair:
    """Comparing all pairs would take minutes, and a table of hashes misses turned and edited copies."""
    search = bench.place().python("-m", "benchmarks.speed.search", bench.inputs.thumbnails(count, SIDE))
    Meter().until(search.dots)
    return Pair(Meter().until(search.has_ended).cost)


def rows() -> Iterator[Row]:
    def of_files(command: str, measure: object) -> Iterator[Row]:
        for kind in (TABLE, PICTURES, PHOTOS):
            yield Row(f"{command}.{kind.name}", kind.small, kind.unit, kind.instead, partial(measure, kind))

    yield Row("try.text", 200, "characters", "transformers", try_text)
    yield Row("try.chats", 100, "characters", "transformers, peft", try_chats)
    yield from of_files("try", try_files)
    yield Row("evaluate.text", 50, TEXT.unit, TEXT.instead, evaluate_text)
    yield Row("evaluate.chats", 4, CHATS.unit, "transformers, peft", evaluate_chats)
    yield from of_files("evaluate", evaluate_files)
    yield Row("export.text", 15, "hundred thousand parameters", "transformers", export_text)
    yield Row("export.chats", TRAINED_CHATS, CHATS.unit, "transformers, peft", export_chats)
    yield from of_files("export", export_files)
    yield Row("copies", 10_000, "new pictures among as many", "", copies)
