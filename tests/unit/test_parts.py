"""The lists of quick and slow tests name real files."""

from tests.parts import HERE, QUICK_ONLY, SLOW, part_of


def test_every_listed_file_exists():
    listed = [(folder, name) for folder, names in (QUICK_ONLY | SLOW).items() for name in names.split()]
    assert [name for folder, name in listed if not (HERE / folder / f"test_{name}.py").exists()] == []


def test_the_quick_part_has_the_readmes_runs_and_every_folder_that_needs_no_internet():
    files = list(HERE.rglob("test_*.py"))
    quick = [file for file in files if part_of(file) == "quick"]
    assert HERE / "cli" / "test_readme.py" in quick
    assert {file.parent for file in files} - {file.parent for file in quick} == {HERE / "installs"}
