"""CONTROL.md is generated from the code, starting at `## Requests`.

Regenerate it with `python -m tests.unit.test_control_doc`.
"""

import inspect
import re
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest
from msgspec import Struct

from p2ptrain.control import recording
from p2ptrain.control.api import Endpoint, Refused
from p2ptrain.control.client import Client
from p2ptrain.control.routes import METRICS, ROUTES, WATCH

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "CONTROL.md"
HEADING = "## Requests\n"
PLAIN = {str: "string", int: "integer", float: "number", bool: "boolean"}


def reference() -> str:
    rows = [
        f"| `{route.method} {route.path}` | {_link(route.takes)} | {_link(route.gives)} | {route.does} |"
        for route in ROUTES
    ]
    table = ["| route | request | response | purpose |", "|---|---|---|---|", *rows]
    return "\n".join([HEADING, *table, "\n## Types\n", *map(section, api_types())]) + "\n"


def api_types() -> list[type[Struct]]:
    """Return every type in the API, in order of first use."""
    seen: dict[type[Struct], None] = {}

    def look(type_: Any) -> None:
        if isinstance(type_, type) and issubclass(type_, Struct) and type_ not in seen:
            seen[type_] = None
            for hint in get_type_hints(type_).values():
                look(hint)
        for inner in get_args(type_):
            look(inner)

    for type_ in (Endpoint, Refused, *(one for route in ROUTES for one in (route.takes, route.gives))):
        look(type_)
    return list(seen)


def section(type_: type[Struct]) -> str:
    """Render a type's docstring and fields."""
    words = re.sub(r"^(?=\w+(?:, \w+)*: )", "- ", inspect.cleandoc(type_.__doc__ or ""), flags=re.MULTILINE)
    hints = get_type_hints(type_, include_extras=True)
    fields = [f"    {line}" for field in msgspec.structs.fields(type_) for line in _field(field, hints)]
    return "\n".join([f"### {type_.__name__}\n", words, "", *fields, ""])


def _field(field: msgspec.structs.FieldInfo, hints: dict[str, Any]) -> Iterator[str]:
    default = "" if field.required else f" = {_value(field.default)}"
    yield f"{field.name}: {_spell(hints[field.name])}{default}"


def _value(value: Any) -> str:
    if value is msgspec.NODEFAULT or isinstance(value, Struct):
        return "{}"
    return msgspec.json.encode(value).decode()


def _spell(type_: Any) -> str:
    """Describe a type in JSON terms."""
    origin, inner = get_origin(type_), get_args(type_)
    if origin is Annotated:
        return _spell(inner[0])
    if origin in (Union, types.UnionType):
        return " or ".join("null" if one is type(None) else _spell(one) for one in inner)
    if origin is Literal:
        return " | ".join(msgspec.json.encode(one).decode() for one in inner)
    if origin is tuple:
        return f"list of {_spell(inner[0])}"
    if origin is dict:
        return f"object of {_spell(inner[1])}"
    return PLAIN.get(type_, getattr(type_, "__name__", str(type_)))


def _link(type_: Any) -> str:
    if type_ is None:
        return ""
    return "text" if type_ is str else f"[{type_.__name__}](#{type_.__name__.lower()})"


def test_the_page_is_up_to_date() -> None:
    written = PAGE.read_text(encoding="utf-8")
    assert HEADING + written.partition(HEADING)[2] == reference(), "python -m tests.unit.test_control_doc"


@pytest.mark.parametrize("type_", api_types(), ids=lambda type_: type_.__name__)
def test_every_type_is_documented(type_: type[Struct]) -> None:
    assert type_.__doc__
    assert type_.__doc__[0].isupper()


def test_the_client_covers_every_route() -> None:
    for route in ROUTES:
        assert hasattr(Client, route.name) or route is METRICS
    assert hasattr(recording, "read_recording")
    assert WATCH in ROUTES


if __name__ == "__main__":
    head = PAGE.read_text(encoding="utf-8").partition(HEADING)[0]
    PAGE.write_text(head + reference(), encoding="utf-8")
