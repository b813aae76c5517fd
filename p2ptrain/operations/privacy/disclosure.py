"""Finds out what leaves this computer of the user's files: word for word, or by what the model learns."""

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from msgspec import Struct

from p2ptrain.operations.frontend import waiting
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.file_tasks import about
from p2ptrain.trainer.task import find

LINES_MAX = 100
REPEATS_MIN = 3
LINE_CHARS_MIN, LINE_CHARS_MAX = 8, 200

COUNTED_MAX = 200_000
"""Distinct lines in memory. Beyond that the rarer half is forgotten, so counts can be too low."""

WORD_CHARS_MIN = 4


class Disclosure(Struct, omit_defaults=True):
    """What other members get, or can learn.

    classes, categories: the names that every member has. The categories are by column.
    numbers: the other columns that are read, with the centre and the spread that every member has.
    words: those that the founder's tokeniser has as one token, the longest first.
    repeated: the most frequent lines with their counts, which the model is likely to recite.
    replaced: the personal details that the model does not see, in words; empty if none are looked for.
    """

    classes: list[str] = []
    categories: dict[str, list[str]] = {}
    numbers: dict[str, tuple[float, float] | None] = {}
    words: list[str] = []
    repeated: list[tuple[int, str]] = []
    replaced: str = ""


def of(manifest: Manifest, path: str, files: Path, *, is_founder: bool) -> Disclosure:
    """Look at the user's data at `path`, and the swarm's `files`. Raises P2PTrainError."""
    with swarm_files.using(files):
        names = about(manifest.task).names(manifest.task_config)
        found = Disclosure(names.classes, names.categories, names.numbers)
        if manifest.task == "text":
            load_torch()
            with waiting("looking at what leaves this computer"):
                cfg = find(manifest.task, manifest.format).configure(manifest.task_config)
                folders.set_user_data(path)
                _add_text(found, cfg)
                found.words = _words(cfg) if is_founder else []
    return found


def _add_text(found: Disclosure, cfg: Any) -> None:
    from p2ptrain.data import reader
    from p2ptrain.data.personal.replacing import described

    found.repeated = most_repeated(reader.own_texts(cfg))
    if in_force := cfg.replacing:
        found.replaced = described(in_force, reader.replaced(cfg))


def _words(cfg: Any) -> list[str]:
    """Return the words that the tokeniser has from the founder's text."""
    from p2ptrain.data import vocabulary

    if cfg.model and not cfg.new_tokens:
        return []
    tokenizer = vocabulary.text_encoder(cfg).tokenizer
    added = vocabulary.new_tokens(cfg)
    ids = range(tokenizer.get_vocab_size()) if added is None else range(added.ids.start, added.ids.stop)
    words = {one.strip() for one in tokenizer.decode_batch([[at] for at in ids])}
    words = {one for one in words if len(one) >= WORD_CHARS_MIN and re.search(r"\w", one)}
    return sorted(words, key=lambda one: (-len(one), one))


def most_repeated(pieces: Iterable[str]) -> list[tuple[int, str]]:
    """Return the most frequent lines with their counts, in bounded memory."""
    counts = Counter[str]()
    for piece in pieces:
        lines = map(str.strip, piece.splitlines())
        counts.update(one[:LINE_CHARS_MAX] for one in lines if len(one) >= LINE_CHARS_MIN)
        if len(counts) > COUNTED_MAX:
            counts = Counter(dict(counts.most_common(COUNTED_MAX // 2)))
    repeated = ((count, line) for line, count in counts.most_common() if count >= REPEATS_MIN)
    return [one for one in repeated if re.search(r"[^\W_]", one[1])][:LINES_MAX]
