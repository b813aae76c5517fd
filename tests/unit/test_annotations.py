"""Annotations are evaluated after their class, so its fields and methods can hide the names in them."""

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]


def hidden_names(source):
    """Return the names in the annotations of fields that a field or a method of the same class hides."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.ClassDef):
            continue
        fields = [one for one in node.body if isinstance(one, ast.AnnAssign)]
        members = {one.target.id for one in fields}
        members |= {one.name for one in node.body if isinstance(one, ast.FunctionDef)}
        used = {one.id for field in fields for one in ast.walk(field.annotation) if isinstance(one, ast.Name)}
        found += [f"{node.name}.{name}" for name in sorted(members & used)]
    return found


def test_a_field_that_hides_a_module_is_found():
    source = "class Config:\n    name: Annotated[str, limits.NAME]\n    limits: int = 0"
    assert hidden_names(source) == ["Config.limits"]


def test_no_class_hides_a_name_that_its_annotations_use():
    files = [file for folder in ("p2ptrain", "benchmarks") for file in (ROOT / folder).rglob("*.py")]
    assert [f"{file.name}: {name}" for file in files for name in hidden_names(file.read_bytes())] == []
