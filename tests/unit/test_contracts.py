"""Imports follow the layers of the architecture."""

import ast
import pkgutil
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import fields
from graphlib import TopologicalSorter
from pathlib import Path

import grimp
import pytest

import p2ptrain.strategies
from p2ptrain.node.strategies import SUMMARIES, names

REPOSITORY = Path(__file__).parents[2]
HEAVY = ("torch", "asyncio", "aiohttp", "cryptography", "numpy", "safetensors", "socket", "ssl", "logging")


def python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", code], cwd=REPOSITORY, capture_output=True, text=True, check=False
    )


def test_imports_keep_the_contracts_of_pyproject() -> None:
    done = python(
        "import sys; from importlinter.cli import lint_imports; sys.exit(lint_imports(no_cache=True))"
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize("modules", ["p2ptrain.node.node, p2ptrain.strategies", "p2ptrain.sim.scenario"])
def test_a_node_in_a_fresh_process_loads_nothing_heavy(modules: str) -> None:
    """This catches imports that import-linter cannot see, such as those inside libraries."""
    load_all = f"from p2ptrain.node.strategies import load; [load(name) for name in {names()}]"
    done = python(f"import {modules}, sys; {load_all}; print(*[m for m in {HEAVY} if m in sys.modules])")
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == []


@pytest.mark.parametrize("name", [*names(), SUMMARIES])
def test_a_strategy_imports_only_the_core_and_itself(name: str) -> None:
    (folder,) = p2ptrain.strategies.__path__
    files = [*Path(folder).glob(f"{name}.py"), *Path(folder).glob(f"{name}/**/*.py")]
    assert files
    nodes = [node for file in files for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))]
    imported = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    imported += [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    for module in imported:
        if module.startswith("p2ptrain"):
            allowed = ("protocol", "membership", "coordination", f"strategies.{name}")
            assert any(f"{module}.".startswith(f"p2ptrain.{one}.") for one in allowed), module


@pytest.mark.parametrize("package", ["protocol", "membership", "coordination", "node", "strategies", "sim"])
def test_the_core_has_no_impurity_that_needs_no_import(package: str) -> None:
    """Sets and hashes differ between processes, so a journal would not replay."""
    built_in = "set", "frozenset", "hash", "id", "open", "input", "exec", "eval"
    for file in (REPOSITORY / "p2ptrain" / package).rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text("utf-8"))):
            is_used = isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load) and node.id in built_in
            assert not is_used, (file, node.lineno)
            assert not isinstance(node, ast.Set | ast.SetComp | ast.AsyncFunctionDef), (file, node.lineno)


def test_no_files_import_each_other() -> None:
    """Imports inside functions and imports for type checking count too."""
    graph = grimp.build_graph("p2ptrain", cache_dir=None)
    modules = graph.modules - {"p2ptrain"}  # it exports `attach` lazily, and every module is inside it
    imports = {module: graph.find_modules_directly_imported_by(module) for module in modules}
    assert set(TopologicalSorter(imports).static_order()) >= modules


def importers(folder: str, of: str) -> list[str]:
    pattern = re.compile(rf"^\s*(from|import) {of}", re.MULTILINE)
    files = (REPOSITORY / folder).rglob("*.py")
    return [
        file.relative_to(REPOSITORY).as_posix() for file in files if pattern.search(file.read_text("utf-8"))
    ]


def test_nothing_imports_a_test_file() -> None:
    """Shared helpers belong in helper modules."""
    assert importers("tests", r"tests\b.*[. ]test_") == []


def test_tests_and_benchmarks_share_only_the_lab() -> None:
    assert importers("lab", r"(tests|benchmarks)\b") == importers("benchmarks", r"tests\b") == []
    assert {file.rpartition("/")[0] for file in importers("tests", r"benchmarks\b")} == {"tests/benchmarks"}


def source_files() -> list[Path]:
    return [one.relative_to(REPOSITORY) for one in (REPOSITORY / "p2ptrain").rglob("*.py")]


def test_the_tree_has_plain_names_and_five_loose_modules() -> None:
    assert [one for one in source_files() if re.search(r"/_[a-z]", one.as_posix())] == []
    loose = {one.stem for one in source_files() if len(one.parts) == 2}
    assert loose == {"__init__", "__main__", "api", "hf", "lightning"}


def test_an_init_file_only_describes_its_package_and_names_what_it_offers() -> None:
    """The topmost one imports its three names lazily, or every command would wait for torch."""
    for file in (one for one in source_files() if one.stem == "__init__" and len(one.parts) > 2):
        for node in ast.parse((REPOSITORY / file).read_text("utf-8")).body[1:]:
            assert isinstance(node, ast.ImportFrom) or ast.unparse(node).startswith("__all__ ="), file


def test_only_the_migrations_name_a_release() -> None:
    for file in (one for one in source_files() if "migrations" not in one.parts):
        text = (REPOSITORY / file).read_text("utf-8")
        assert not re.search(r"(?<![\w.\"])0\.[1-6]\.[01](?![\w\"]|\.\d)", text), file


OPTIONAL_TASKS = ("table", "pictures")
MAY_NAME_TASKS = ("tasks", "data", "models", "migrations")


def task_names_in(source: str, settings: set[str]) -> list[str]:
    """Return where code imports one of those tasks, has its name, or looks up one of these settings."""
    tasks = "|".join(OPTIONAL_TASKS)
    tree = ast.parse(source)
    prose = [one.value for one in ast.walk(tree) if isinstance(one, ast.Expr)]
    found = []
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom() | ast.Import():
                is_named = re.search(rf"tasks(\.| import .*)({tasks})\b", ast.unparse(node))
            case ast.Constant(value=str(text)) if node not in prose:
                is_named = re.search(rf"^({tasks})$|tasks\.({tasks})\b", text)
            case ast.Subscript(value=owner, slice=key) | ast.Call(ast.Attribute(owner, "get"), [key, *_]):
                is_settings = re.search("task_config|settings", ast.unparse(owner))
                is_named = is_settings and isinstance(key, ast.Constant) and key.value in settings
            case _:
                continue
        if is_named:
            found.append(f"{node.lineno}: {ast.unparse(node)}")
    return found


def settings_of_optional_tasks() -> set[str]:
    """Return the settings that they have, and `text` does not."""
    configs = [f"p2ptrain.tasks.{task}.config:Config" for task in OPTIONAL_TASKS]
    own = {one.name for config in configs for one in fields(pkgutil.resolve_name(config))}
    return own - {one.name for one in fields(pkgutil.resolve_name("p2ptrain.data.config:Config"))}


def test_the_core_names_neither_tables_nor_pictures() -> None:
    settings = settings_of_optional_tasks()
    files = [one for one in source_files() if one.parts[1] not in MAY_NAME_TASKS]
    found = {one: task_names_in((REPOSITORY / one).read_text("utf-8"), settings) for one in files}
    assert {file: lines for file, lines in found.items() if lines} == {}


@pytest.mark.parametrize(
    "line",
    [
        "x = manifest.task == 'table'",
        "from p2ptrain.tasks.pictures.model import head",
        "from p2ptrain.tasks import text, table",
        "x = import_module('p2ptrain.tasks.table.task')",
        "x = manifest.task_config.get('cluster_min')",
        "x = settings['class_min']",
    ],
)
def test_such_a_name_is_noticed(line: str) -> None:
    assert task_names_in(line, settings_of_optional_tasks())


CHANGING = ("append", "clear", "extend", "pop", "popleft", "remove", "setdefault", "update")


def written_fields(source: str, owner: str) -> set[str]:
    """Return the attributes that code assigns or changes in place, of any value whose name ends so."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()):
                target = node
            case ast.Subscript(value=target, ctx=ast.Store() | ast.Del()):
                pass
            case ast.Call(func=ast.Attribute(value=target, attr=method)) if method in CHANGING:
                pass
            case ast.Call(func=ast.Name("remember"), args=[target, *_]):
                pass
            case _:
                continue
        if isinstance(target, ast.Attribute) and ast.unparse(target.value).endswith(owner):
            found.add(target.attr)
    return found


@pytest.mark.parametrize(
    ("owner", "home"),
    [
        ("shared_state", "coordination/shared_state.py"),
        ("member", "strategies/diloco/state/member.py"),
        ("member.sent", "strategies/diloco/state/sent_work.py"),
        ("member.rounds", "strategies/diloco/state/round_stats.py"),
        ("member.health", "strategies/diloco/state/health.py"),
    ],
)
def test_each_field_of_shared_state_has_one_writer(owner: str, home: str) -> None:
    writers = defaultdict(list)
    for file in source_files():
        text, is_home = (REPOSITORY / file).read_text("utf-8"), file == Path("p2ptrain", home)
        if is_home or f"{owner}." in text:
            for field in written_fields(text, "self" if is_home else owner):
                writers[field].append(file.name)
    assert writers
    assert {field: files for field, files in writers.items() if files[1:]} == {}


def test_every_kind_of_write_is_noticed() -> None:
    source = "member.a = 1; self._member.b[0] += 1; member.c.append(1); remember(member.d, 1); x = member.e"
    assert written_fields(source, "member") == {"a", "b", "c", "d"}
