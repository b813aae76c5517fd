"""The search for copies finds what comparing all pairs finds, with work in proportion to the pictures."""

import numpy as np
import pytest
from PIL import Image

from lab.tasks.exact_copies import EDITS, exact, thumbnails
from p2ptrain.tasks.pictures import bursts, likeness
from p2ptrain.tasks.pictures.cells import Cells


def pictures(count, seed):
    """Blurred noise, which has most of its contrast in large shapes, as photos do."""
    coarse = np.random.default_rng(seed).integers(256, size=(count, 5, 5), dtype=np.uint8)
    return [Image.fromarray(one).resize((24, 24), Image.Resampling.BICUBIC) for one in coarse]


def search(old, new):
    return likeness.originals(old, np.zeros(len(old), np.int64), new)[0]


@pytest.fixture
def compared(monkeypatch):
    sizes, usual = [], Cells.compared

    def counting(*given):
        for found in usual(*given):
            sizes.append(found[2].size)
            yield found

    monkeypatch.setattr(Cells, "compared", counting)
    return sizes


@pytest.mark.parametrize("count", [1, 2, 11, 300, 5000])
def test_it_agrees_with_all_pairs(count):
    known = pictures(count, 0)
    copies = [edit(one) for edit in EDITS.values() for one in known[:40]]
    old, new = thumbnails(known), thumbnails(copies + pictures(count, 1))
    found = search(old, new)
    assert found[:400].tolist() == exact(old, new[:400]).tolist()
    assert found.tolist() == search(old, new).tolist()
    assert count < 300 or (found[: len(copies)] >= 0).mean() > 0.9


def test_one_of_a_crowd_is_no_copy_and_a_symmetric_picture_counts_once():
    ring = np.hypot(*np.mgrid[-5.5:6, -5.5:6]).ravel() * 25
    rng, others = np.random.default_rng(0), thumbnails(pictures(50, 0))
    for alike, is_copy in ((10, True), (11, False)):
        new, *crowd = (ring + rng.uniform(0, 9, (1 + alike, ring.size))).astype(np.uint8)
        old = np.concatenate([crowd, others])
        assert (search(old, new[None]) >= 0) == (exact(old, new[None]) >= 0) == is_copy


def test_empty_pictures_are_no_copies_of_each_other():
    assert set(search(*np.zeros((2, 1500, likeness.SIDE**2), np.uint8))) == {-1}


def test_ten_times_the_pictures_take_under_twelve_times_the_comparisons(compared):
    both, work = thumbnails(pictures(20_000, 0)), []
    for count in (1000, 10_000):
        search(both[:count], both[-count:])
        work.append(sum(compared))
        compared.clear()
    assert work[1] < 12 * work[0]


def test_twins_in_a_large_class_are_found_without_comparing_all_pairs(compared):
    first = thumbnails(pictures(5000, 0))
    second = (first + np.random.default_rng(0).normal(0, 4, first.shape)).clip(0, 255)
    groups = bursts._with_twins(np.arange(10_000), likeness.points(np.concatenate([first, second])))
    assert groups[:5000].tolist() == groups[5000:].tolist()
    assert sum(compared) < 10_000**2 / 3
