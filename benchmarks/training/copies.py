"""Does the search for copied pictures find what a comparison of all pairs finds?

    python -m benchmarks.training.copies pictures.npy

The file has uint8 pictures. Half are known, and the others are new, beside edited copies of known ones.
"""

import sys
import time

import click
import numpy as np
from PIL import Image

from lab.tasks.exact_copies import EDITS, exact, thumbnails
from p2ptrain.tasks.pictures.likeness import originals

EACH = 500


def main(file: str) -> None:
    pictures = np.random.default_rng(0).permutation(np.load(file))
    old, others = np.array_split(thumbnails(map(Image.fromarray, pictures)), 2)
    sources = np.split(pictures[: EACH * len(EDITS)], len(EDITS))
    kinds = {
        name: thumbnails(edit(Image.fromarray(one)) for one in some)
        for (name, edit), some in zip(EDITS.items(), sources, strict=True)
    }
    new = np.concatenate([*kinds.values(), others])[: len(old)]
    began = time.process_time()
    found = originals(old, np.zeros(len(old), np.int64), new)[0]
    click.echo(f"{len(new):,} among {len(old):,}: {time.process_time() - began:.2f} s")
    first = 0
    for name, some in (kinds | {"other pictures": others[: 4 * EACH]}).items():
        wanted, ours = exact(old, some), found[first : first + len(some)]
        missed, added = ((wanted >= 0) & (ours != wanted)).sum(), ((wanted < 0) & (ours >= 0)).sum()
        click.echo(f"{name}: all pairs find {(wanted >= 0).sum()}; {missed} missed, {added} added")
        first += len(some)


if __name__ == "__main__":
    main(sys.argv[1])
