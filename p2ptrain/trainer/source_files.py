"""Finds an own task's source files, and compares them with the founder's. Imports neither them nor torch."""

import ast
import codecs
import hashlib
import importlib
import importlib.util
import re
import sys
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

from p2ptrain.protocol.experiment import FILES_MAX, Experiment
from p2ptrain.trainer.task import module_of

_LIBRARIES = ("site-packages", "dist-packages")
_NAME = re.compile(r"\w+(\.\w+)*")


def root_of(top: str) -> Path | None:
    """Return the folder from which a top-level module would be imported."""
    try:
        spec = importlib.util.find_spec(top)
    except ImportError, ValueError:
        return None
    if spec is not None and (folders := list(spec.submodule_search_locations or ())):
        return Path(folders[0]).parent
    return Path(spec.origin).parent if spec is not None and spec.origin and spec.has_location else None


def digests(reference: str, defaults: Collection[str] = ()) -> dict[str, str]:
    """Return the digests of a task's module, and of those beside it that it imports.

    Call it once the task has run, which shows the modules that it imports by name. Libraries are left out.
    """
    module = module_of(reference)
    top = module.partition(".")[0]
    if top in ("p2ptrain", "__main__") or (root := root_of(top)) is None:
        return {}

    def file_of(name: str) -> Path | None:
        first = name.partition(".")[0]
        is_own = first == top or (root.name not in _LIBRARIES and first != "p2ptrain")
        path = root.joinpath(*name.split("."))
        candidates = (
            (path / "__init__.py", path.with_suffix(".py")) if is_own and _NAME.fullmatch(name) else ()
        )
        return next((one for one in candidates if one.is_file() and root_of(first) == root), None)

    loaded = [name for name in list(sys.modules) if name != "__main__"]
    names, found = list(dict.fromkeys([*_with_parents(module), *sorted(loaded)])), dict[str, str]()
    for name in names:  # which grows meanwhile
        if len(found) < FILES_MAX and (file := file_of(name)) is not None:
            found[file.relative_to(root).as_posix()] = _digest(file, defaults)
            names += [one for one in dict.fromkeys(_imported(file, name)) if one not in names]
    return dict(sorted(found.items()))


def _with_parents(name: str) -> list[str]:
    parts = name.split(".")
    return [".".join(parts[: at + 1]) for at in range(len(parts))]


def _imported(file: Path, module: str) -> Iterator[str]:
    """Yield all that a file may import, also inside its functions."""
    package = module if file.name == "__init__.py" else module.rpartition(".")[0]
    with suppress(SyntaxError, ValueError, ImportError):
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Import):
                yield from (name for one in node.names for name in _with_parents(one.name))
            elif isinstance(node, ast.ImportFrom):
                base = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
                yield from (name for one in node.names for name in _with_parents(f"{base}.{one.name}"))


def _digest(file: Path, defaults: Collection[str]) -> str:
    """Leave out the signed settings' defaults, and the ends of lines, which git changes on Windows."""
    lines = file.read_bytes().removeprefix(codecs.BOM_UTF8).splitlines()
    for value in sorted(_defaults_in(lines, defaults), key=lambda one: -one.col_offset):
        line = lines[value.lineno - 1]
        lines[value.lineno - 1] = line[: value.col_offset] + line[value.end_col_offset :]
    return hashlib.sha256(b"\n".join(lines)).hexdigest()[:16]


def _defaults_in(lines: list[bytes], defaults: Collection[str]) -> Iterator[ast.expr]:
    """Yield those that are plain values on one line. Any other could do something."""
    with suppress(SyntaxError, ValueError):
        source = b"\n".join(lines).decode()
        has_any = any(one.partition(".")[0] in source for one in defaults)
        nodes = ast.walk(ast.parse(source)) if has_any else ()
        for owner in (one for one in nodes if isinstance(one, ast.ClassDef)):
            for field in owner.body:
                match field:
                    case ast.AnnAssign(
                        ast.Name(name), _, ast.Constant() | ast.UnaryOp(_, ast.Constant()) as value
                    ):
                        if f"{owner.name}.{name}" in defaults and value.lineno == value.end_lineno:
                            yield value


def differing(signed: Experiment) -> list[str]:
    """Return those of the founder's files that differ here, or are missing."""
    importlib.invalidate_caches()

    def is_same(path: str) -> bool:
        root = root_of(path.partition("/")[0].removesuffix(".py"))
        with suppress(OSError):
            return root is not None and _digest(root / path, signed.defaults) == signed.code[path]
        return False

    return [path for path in signed.code if not is_same(path)]
