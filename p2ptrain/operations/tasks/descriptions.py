"""Reads the descriptions of strategies and settings from their docstrings and types."""

import inspect
import re
import sys
from types import ModuleType
from typing import Any, NamedTuple

import msgspec
from msgspec.inspect import (
    BoolType,
    BytesType,
    EnumType,
    FloatType,
    IntType,
    LiteralType,
    NoneType,
    StrType,
    StructType,
    UnionType,
    VarTupleType,
)

from p2ptrain.coordination.contract import Rules
from p2ptrain.protocol import limits

FIELDS = re.compile(r"((?:\w+, )*\w+): (.*)")

BUILT_IN = "built in"

NATURAL_MAX = 2**53


class ParsedDocstring(NamedTuple):
    """A docstring, split into its general text and the description of each field."""

    text: str
    fields: dict[str, str]


class FieldDoc(NamedTuple):
    """A Struct field, described for users. `default` is None if the field is required."""

    name: str
    range: str
    default: str | None
    meaning: str
    value: Any


def describe(obj: Any) -> ParsedDocstring:
    """Parse a docstring. A line `name, name: meaning` describes fields, and indented lines continue it."""
    text: list[str] = []
    fields: dict[str, str] = {}
    names: list[str] = []
    known = {*getattr(obj, "__struct_fields__", ()), *getattr(obj, "__dataclass_fields__", ())}
    for line in (inspect.getdoc(obj) or "").splitlines():
        found = FIELDS.fullmatch(line)
        if found and set(found[1].split(", ")) <= known:
            names = found[1].split(", ")
            fields |= dict.fromkeys(names, found[2])
        elif names and line.startswith(" "):
            fields |= {name: f"{fields[name]} {line.strip()}" for name in names}
        elif line or not names:
            names = []
            text.append(line)
    return ParsedDocstring("\n".join(text).strip(), fields)


def field_meanings(cls: type) -> dict[str, str]:
    """Return the description of each field, including those that a base class documents."""
    bases = [base for base in reversed(cls.__mro__) if base not in msgspec.Struct.__mro__]
    return {name: text for base in bases for name, text in describe(base).fields.items()}


def fields_of(struct: Any) -> list[FieldDoc]:
    """Describe the fields of a Struct, in order."""
    meanings = field_meanings(struct)
    described = msgspec.inspect.type_info(struct).fields  # type: ignore[attr-defined]
    return [
        FieldDoc(
            item.name,
            "1 to 16 GiB" if item.name == "size_bytes" else range_of(item.type),
            None if item.required else _format_default(item.default),
            meanings.get(item.name, ""),
            item.default,
        )
        for item in described
    ]


def range_of(kind: Any) -> str:
    """Describe the values that a field accepts."""
    match kind:
        case BoolType():
            return "yes or no"
        case IntType():
            return "natural" if (kind.ge, kind.le) == (0, NATURAL_MAX) else _bounds(kind)
        case FloatType():
            huge = kind.le is not None and kind.le >= limits.ABSOLUTE_NUMBER_MAX
            return "number" if huge else "share" if (kind.ge, kind.le) == (0, 1) else _bounds(kind)
        case StrType():
            return (
                "64 hex digits" if "64" in (kind.pattern or "") else f"at most {kind.max_length} characters"
            )
        case BytesType():
            exact = kind.min_length == kind.max_length
            return f"{kind.max_length} bytes" if exact else f"at most {kind.max_length} bytes"
        case VarTupleType():
            return f"at most {kind.max_length}: {range_of(kind.item_type)}"
        case StructType():
            inner = ", ".join(f"{item.name} ({item.range})" for item in fields_of(kind.cls))
            return f"{kind.cls.__name__}: {inner}"
        case UnionType():
            return " or ".join(range_of(item) for item in kind.types if not isinstance(item, NoneType))
        case EnumType():
            return ", ".join(f"`{item.value}`" for item in kind.cls)
        case LiteralType():
            return ", ".join(f"`{item}`" for item in kind.values)
        case _:
            return type(kind).__name__.removesuffix("Type").lower()


def _bounds(kind: Any) -> str:
    if kind.ge is not None and kind.le is not None:
        return f"{kind.ge:g} to {kind.le:g}"
    bounds = {"above": kind.gt, "from": kind.ge, "below": kind.lt, "to": kind.le}
    return ", ".join(f"{word} {bound:g}" for word, bound in bounds.items() if bound is not None) or "any"


def _format_default(default: Any) -> str:
    match default:
        case None | ():
            return "none"
        case bool():
            return "yes" if default else "no"
        case _:
            return str(default)


def module_of(rules: Rules) -> ModuleType:
    """A built-in package describes itself in `__init__.py`."""
    return sys.modules.get(f"p2ptrain.strategies.{rules.name}") or sys.modules[rules.build.__module__]


def module_document(rules: Rules) -> str:
    return inspect.getdoc(module_of(rules)) or ""


def summary_of(rules: Rules) -> str:
    """Return the first paragraph of the strategy's module docstring."""
    return module_document(rules).split("\n\n")[0].replace("\n", " ")
