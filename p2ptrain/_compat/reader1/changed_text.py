"""Keeps the held-out blocks of the first reader when the text changes, and the blocks would move."""

from pathlib import Path

from filelock import FileLock

from p2ptrain import _cache, _full_disk
from p2ptrain._compat.reader1.corpus import held_out_blocks
from p2ptrain.protocol.limits import MIB
from p2ptrain.tasks._data.sources.ledger import CHANGED, Ledger, Passage
from p2ptrain.tasks._data.sources.splits import SPLITS, TEST, TRAIN, VALIDATION
from p2ptrain.tasks._data.tokens import held_out
from p2ptrain.tasks._data.tokens.corpus import BLOCK_BYTES_MIN, Corpus


def part_of(corpus: Corpus, split: str) -> Corpus | None:
    """Return a split's text, or None if the split is the evenly spaced blocks of the whole corpus."""
    ledger = Ledger.of_swarm("blocks")
    if ledger is None:
        return None
    with ledger.changing() as entries:
        if entries.origin == corpus.digest:
            return None
        folder = corpus.file.with_name(entries.name)
        with FileLock(corpus.file.parent.with_name("lock")):
            is_divided = _cache.unseal(folder / "divided") is not None
            is_divided = is_divided or _divide(corpus, entries.passages, folder)
        if not is_divided:  # it is another text, or the first
            entries.lost = entries.lost or (CHANGED if entries.origin else "")
            entries.origin = entries.latest = corpus.digest
            blocks = ((one, at) for one in (VALIDATION, TEST) for at in held_out_blocks(corpus, SPLITS[one]))
            entries.passages = [
                Passage(corpus.block(at).encode(), one) for one, at in blocks
            ] + entries.passages
            return None
    file = folder / split / "text"
    return Corpus(file, file.stat().st_size, corpus.digest)


def _divide(corpus: Corpus, passages: list[Passage], folder: Path) -> bool:
    """Write each split to a folder of its own. Return False if too little held-out text is left for that."""
    spans = held_out.find(corpus.file, passages)
    edges = [0, *(edge for one in spans for edge in one[:2]), corpus.size]
    parts = {split: [one[:2] for one in spans if one.split == split] for split in (VALIDATION, TEST)}
    parts[TRAIN] = list(zip(edges[::2], edges[1::2], strict=True))
    if any(sum(stop - start for start, stop in part) < held_out.BYTES_MIN for part in parts.values()):
        return False
    with _full_disk.filling(folder, cleans=True), corpus.file.open("rb") as stream:
        for split, part in parts.items():
            (folder / SPLITS[split]).mkdir(parents=True, exist_ok=True)
            with (folder / SPLITS[split] / "text").open("wb") as out:
                for start, stop in part:
                    stream.seek(start)
                    out.writelines(stream.read(min(MIB, stop - at)) for at in range(start, stop, MIB))
                out.write(b" " * (BLOCK_BYTES_MIN - out.tell()))  # a corpus has at least one block
        _cache.seal(folder / "divided", [folder / name / "text" for name in SPLITS])
    return True
