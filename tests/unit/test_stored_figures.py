"""The docs show what the benchmarks have stored."""

import pytest

from benchmarks import pages
from benchmarks.tables.rows import latest


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_generated_tables_are_current(page):
    text = page.read_text("utf-8")
    assert "<!-- generated: " in text
    assert pages.filled(text) == text, "run `python -m benchmarks.pages`"


def test_every_table_is_shown():
    text = "".join(page.read_text("utf-8") for page in pages.PAGES)
    assert [name for name in pages.TABLES if f"<!-- generated: {name} -->" not in text] == []


def test_the_readme_states_the_stored_speedups():
    readme = " ".join((pages.DOCS.parent / "README.md").read_text("utf-8").split())
    speedups = [pages.middle(f"{peers}x{steps}") for peers, steps in pages.SIZES.items()]
    claim = "{:.1f} times as fast as one, four {:.1f} times, eight {:.1f} times and sixteen {:.1f} times"
    assert claim.format(*speedups) in readme
    assert f"125 million parameters {speedups[2]:.1f} times" in readme
    single, both = sorted(latest("daemons.rounds", "once", by="daemons"), key=lambda one: one["daemons"])
    assert f"two real daemons were [{single['seconds'] / both['seconds']:.1f} times as fast]" in readme


def test_the_picture_is_drawn(tmp_path):
    pages.draw(tmp_path / "a.svg")
    assert "<svg" in (tmp_path / "a.svg").read_text("utf-8")
