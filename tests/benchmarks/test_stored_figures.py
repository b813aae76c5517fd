"""The docs show what the benchmarks have stored."""

import pytest

from benchmarks import pages


@pytest.mark.parametrize("page", pages.PAGES, ids=lambda page: page.name)
def test_generated_tables_are_current(page):
    text = page.read_text("utf-8")
    assert "<!-- generated: " in text
    assert pages.filled(text) == text, "run `python -m benchmarks.pages`"


def test_every_table_is_shown_or_listed():
    text = "".join(page.read_text("utf-8") for page in pages.PAGES)
    index = (pages.DOCS.parent / "benchmarks" / "README.md").read_text("utf-8")
    for name, rows in pages.TABLES.items():
        assert f"<!-- generated: {name} -->" in text or f"`{name}`" in index
        assert len(list(rows())) > 1


def test_the_readme_states_the_stored_speedups():
    readme = " ".join((pages.DOCS.parent / "README.md").read_text("utf-8").split())
    claim = "| speed to the same loss | {:.1f}, {:.1f}, {:.1f} |"
    assert claim.format(*pages.speedups().values()) in readme


def test_the_picture_is_drawn(tmp_path):
    pages.draw(tmp_path / "a.svg")
    assert "<svg" in (tmp_path / "a.svg").read_text("utf-8")
