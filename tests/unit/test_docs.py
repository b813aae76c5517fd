"""Everything that the docs cite exists, and their reference tables are complete."""

import ast
import dataclasses
import inspect
import re
from pathlib import Path

import pytest

import p2ptrain
from p2ptrain.node import strategies
from p2ptrain.trainer import task
from p2ptrain.trainer.recipe import Recipe

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
REFERENCE = DOCS / "reference"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md")])
BASES = (ROOT, ROOT / "p2ptrain", ROOT / "tests", ROOT / "lab")
"""A cited path is relative to one of these."""


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return "".join(read(page).split("```")[::2])


def cited(pattern: str) -> list[tuple[Path, str]]:
    found = [(page, match) for page in PAGES for match in re.findall(pattern, prose(page))]
    assert found, pattern
    return found


def link_exists(page: Path, link: str) -> bool:
    name, _, anchor = link.partition("#")
    target = page.parent / name if name else page
    if not (anchor and target.is_file()):
        return target.exists()
    headings = re.findall(r"^#+ (.*)", prose(target), re.MULTILINE)
    return anchor in [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


def path_exists(citation: str) -> bool:
    """Check `folder/`, `folder/file.py` or `folder/file.py::test_name`."""
    name, _, test = citation.partition("::")
    paths = [base / name for base in BASES]
    return any(path.exists() and (not test or f"def {test}(" in read(path)) for path in paths)


def api_table(heading: str) -> dict[str, str]:
    """Map the name in each row of a table in API.md to the next cell."""
    section = read(REFERENCE / "API.md").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return dict(re.findall(r"^\| `\**(\w+)[^|]*\| ([^|]*) \|", section, re.MULTILINE))


def test_links_resolve() -> None:
    links = cited(r"\]\((?!https?:)([^)]+)\)")
    assert [f"{page.name}: {link}" for page, link in links if not link_exists(page, link)] == []


def test_cited_paths_and_tests_exist() -> None:
    paths = cited(r"`((?:[\w.]+/)+(?:[\w-]+\.\w+(?:::\w+)?)?)`")
    assert [f"{page.name}: {path}" for page, path in paths if not path_exists(path)] == []


def test_cited_scripts_exist() -> None:
    paths = [module.replace(".", "/") for _, module in cited(r"[ `]((?:tests|benchmarks|lab)(?:\.\w+)+)")]
    assert [path for path in paths if not (path_exists(path) or path_exists(f"{path}.py"))] == []


def test_pages_cited_by_the_code_exist() -> None:
    names = {page.name for page in PAGES}
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for folder in ("p2ptrain", "examples")
        for path in (ROOT / folder).rglob("*.py")
        for name in re.findall(r"\b[A-Z]+\.md\b", read(path))
        if name not in names
    ]
    assert missing == []


def test_the_readme_links_to_every_page() -> None:
    readme = read(ROOT / "README.md")
    assert [page.name for page in DOCS.glob("*.md") if f"(docs/{page.name})" not in readme] == []
    index = read(REFERENCE / "README.md")
    assert [page.name for page in REFERENCE.glob("*.md") if f"({page.name})" not in index] == ["README.md"]


def test_the_manual_stays_short() -> None:
    assert sum(len(read(page).split()) for page in [ROOT / "README.md", *DOCS.glob("*.md")]) < 10_000


@pytest.mark.parametrize(("page", "names"), [("METHODS.md", strategies.names()), ("TASKS.md", task.known())])
def test_overviews_list_every_built_in(page: str, names: list[str]) -> None:
    assert [name for name in names if f"`{name}`" not in read(REFERENCE / page)] == []


def test_the_reference_lists_every_task_field() -> None:
    assert list(api_table("Task")) == [field.name for field in dataclasses.fields(p2ptrain.Task)]


def test_the_reference_lists_every_recipe_default() -> None:
    defaults = {name: ast.literal_eval(cell.strip("`")) for name, cell in api_table("Recipe").items()}
    assert defaults == dataclasses.asdict(Recipe())


def test_the_reference_lists_every_attach_argument() -> None:
    assert list(api_table("attach")) == list(inspect.signature(p2ptrain.attach).parameters)


def test_the_reference_lists_every_member_of_attached() -> None:
    public = {name for name in dir(p2ptrain.Attached) if not name.startswith("_")}
    assert set(api_table("Attached")) == public


def test_each_release_has_its_own_version_and_the_newest_is_this_one() -> None:
    versions = re.findall(r"^## (\S+)", read(ROOT / "CHANGELOG.md"), re.MULTILINE)
    assert len(versions) == len(set(versions))
    assert versions[0] == p2ptrain.__version__
