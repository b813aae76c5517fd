"""`strategy`: how peers can cooperate, built in, installed or somebody's own: list, show, check.

A strategy's page, drawn from its code: idea, settings, messages, states.

What stands in the code, for readers: docstrings taken apart, and the ranges of fields in words.
"""

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from types import ModuleType
from typing import Any, NamedTuple

import click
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

from p2ptrain.cli.context import look_here
from p2ptrain.cli.output import Exit, json_option, say, table, write_json
from p2ptrain.cli.progress import waiting
from p2ptrain.protocol import limits
from p2ptrain.protocol.messages import STRATEGY_KIND_FIRST
from p2ptrain.strategy.contract import Rules

FIELDS = re.compile(r"((?:\w+, )*\w+): (.*)")

NATURAL_MAX = 2**53


class Described(NamedTuple):
    """A docstring: what it says in general, and of each field."""

    text: str
    fields: dict[str, str]


class Field(NamedTuple):
    """One field of a Struct, in words. default: None where there is none."""

    name: str
    range: str
    default: str | None
    meaning: str
    value: Any


def describe(thing: Any) -> Described:
    """Take a docstring apart: lines `name, name: meaning` speak of fields, indented ones go on with that."""
    text: list[str] = []
    fields: dict[str, str] = {}
    names: list[str] = []
    for line in (inspect.getdoc(thing) or "").splitlines():
        found = FIELDS.fullmatch(line)
        if found and set(found[1].split(", ")) <= set(getattr(thing, "__struct_fields__", ())):
            names = found[1].split(", ")
            fields |= dict.fromkeys(names, found[2])
        elif names and line.startswith(" "):
            fields |= {name: f"{fields[name]} {line.strip()}" for name in names}
        elif line or not names:
            names = []
            text.append(line)
    return Described("\n".join(text).strip(), fields)


def fields_of(struct: Any) -> list[Field]:
    """Describe the fields of a Struct, in order."""
    meanings = describe(struct).fields
    described = msgspec.inspect.type_info(struct).fields  # type: ignore[attr-defined]
    return [
        Field(
            one.name,
            "1 to 16 GiB" if one.name == "size_bytes" else range_of(one.type),
            None if one.required else _plain(one.default),
            meanings.get(one.name, ""),
            one.default,
        )
        for one in described
    ]


def range_of(kind: Any) -> str:
    """Say in words what a field may hold."""
    match kind:
        case BoolType():
            return "yes or no"
        case IntType():
            return _numbers(kind, "natural" if kind.le == NATURAL_MAX else "")
        case FloatType():
            huge = kind.le is not None and kind.le >= limits.ABSOLUTE_NUMBER_MAX
            return "number" if huge else "share" if (kind.ge, kind.le) == (0, 1) else _numbers(kind, "")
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
            inner = ", ".join(f"{one.name} ({one.range})" for one in fields_of(kind.cls))
            return f"{kind.cls.__name__}: {inner}"
        case UnionType():
            return " or ".join(range_of(one) for one in kind.types if not isinstance(one, NoneType))
        case EnumType():
            return ", ".join(f"`{one.value}`" for one in kind.cls)
        case LiteralType():
            return ", ".join(f"`{one}`" for one in kind.values)
        case _:
            return type(kind).__name__.removesuffix("Type").lower()


def _numbers(kind: Any, known: str) -> str:
    if known and kind.ge == 0:
        return known
    if kind.ge is not None and kind.le is not None:
        return f"{kind.ge:g} to {kind.le:g}"
    bounds = {"above": kind.gt, "from": kind.ge, "below": kind.lt, "to": kind.le}
    return ", ".join(f"{word} {bound:g}" for word, bound in bounds.items() if bound is not None) or "any"


def _plain(default: Any) -> str:
    match default:
        case None:
            return "none"
        case bool():
            return "yes" if default else "no"
        case ():
            return "none"
        case _:
            return str(default)


def module_of(rules: Rules) -> ModuleType:
    """Return the file of a strategy."""
    return sys.modules[rules.build.__module__]


def sentence(rules: Rules) -> str:
    """Return the idea of a strategy: the first paragraph of its file."""
    return (inspect.getdoc(module_of(rules)) or "").split("\n\n")[0].replace("\n", " ")


def page(rules: Rules) -> str:
    """Write the page of a strategy, in Markdown."""
    lines = [f"# {rules.name}", "", inspect.getdoc(module_of(rules)) or "", "", "## Settings", ""]
    lines += [describe(rules.config).text, "", *_table("setting", fields_of(rules.config)), ""]
    lines += ["## Messages", ""]
    for kind, message in enumerate(rules.messages, start=STRATEGY_KIND_FIRST):
        lines += [f"### {message.__name__}, kind {kind}", "", describe(message).text, ""]
        lines += [*_table("field", fields_of(message)), ""]
    if not rules.messages:
        lines += ["None of its own: reports say it all.", ""]
    diagram = list(_states(module_of(rules)))
    if diagram:
        lines += ["## States", "", "```mermaid", "stateDiagram-v2", *diagram, "```", ""]
    return "\n".join(lines).rstrip() + "\n"


def _table(head: str, fields: list[Field]) -> Iterator[str]:
    yield f"| {head} | range | default | |"
    yield "|---|---|---|---|"
    for one in fields:
        cells = (f"`{one.name}`", one.range, one.default or "", one.meaning)
        yield f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def _states(module: ModuleType) -> Iterator[str]:
    """Draw the phases that a file lists, and what leads from one to the next."""
    phases, moves = getattr(module, "Phase", None), getattr(module, "PHASES", None)
    if phases is None or moves is None:
        return
    named = list(phases)
    for phase in named:
        yield f"    {phase.name}: {phase.value}"
    yield f"    [*] --> {named[0].name}"
    for (before, cause), after in moves.items():
        yield f"    {before.name} --> {after.name}: {cause}"
    for phase in named:
        if all(before is not phase for before, _ in moves):
            yield f"    {phase.name} --> [*]"


BUILT_IN = "built in"


@click.group()
def strategy() -> None:
    """See how peers can cooperate, and try a way of your own."""


@strategy.command("list", epilog="\b\nExample:\n  p2ptrain strategy list")
@json_option
def list_(json_file: str | None) -> None:
    """List the strategies that are here: built in, or installed with a package."""
    from p2ptrain import strategies as p2ptrain_strategies

    found = [
        {"name": name, "from": BUILT_IN, "what": sentence(p2ptrain_strategies.load(name))}
        for name in p2ptrain_strategies.names()
    ]
    found += [
        {"name": name, "from": place, "what": ""} for name, place in p2ptrain_strategies.installed().items()
    ]
    if json_file is not None:
        write_json({"strategies": found}, json_file)
        return
    click.echo(table([["NAME", "FROM", "WHAT"], *([one["name"], one["from"], one["what"]] for one in found)]))


@strategy.command("show", epilog="\b\nExample:\n  p2ptrain strategy show gossip")
@click.argument("name", metavar="STRATEGY")
@click.option("--page", "as_page", is_flag=True, help="Write it as a page in Markdown, with a diagram.")
@json_option
def show(name: str, as_page: bool, json_file: str | None) -> None:
    """Show a strategy: its settings, what they mean, and its messages."""
    from p2ptrain.strategies import load

    look_here(name)
    rules = load(name)
    if json_file is not None:
        write_json(_facts(rules), json_file)
    elif as_page:
        click.echo(page(rules), nl=False)
    else:
        click.echo(f"{inspect.getdoc(module_of(rules)) or ''}\n\n{_settings(rules)}")
        messages = ", ".join(message.__name__ for message in rules.messages)
        click.echo(f"\nmessages of its own: {messages or 'none'}")


@click.command(epilog="\b\nExample:\n  p2ptrain strategies")
@json_option
def strategies(json_file: str | None) -> None:
    """Say what each strategy does, and what can be set."""
    from p2ptrain.strategies import load, names

    found = [load(name) for name in names()]
    if json_file is not None:
        write_json({"strategies": [_facts(rules) for rules in found]}, json_file)
        return
    for rules in found:
        text = textwrap.fill(sentence(rules), 100, initial_indent="  ", subsequent_indent="  ")
        click.echo(f"{rules.name}\n{text}\n\n{textwrap.indent(_settings(rules), '  ')}\n")
    say("whole: `p2ptrain strategy show NAME`; which one fits: `p2ptrain advise TASK`")


@strategy.command(
    "check",
    epilog="\b\nExamples:\n  p2ptrain strategy check gossip\n  p2ptrain strategy check my_way:Strategy",
)
@click.argument("name", metavar="STRATEGY")
@json_option
def check(name: str, json_file: str | None) -> None:
    """Try a strategy in small simulated swarms, in all weathers, and say what fails, one sentence each."""
    from p2ptrain.sim.conformance import examine

    look_here(name)
    findings = []
    with waiting("trying it in small swarms"):
        for requirement, fault in examine(name):
            findings.append({"requirement": requirement, "ok": not fault, "fault": fault})
            if json_file is None:
                click.echo(f"{'✖' if fault else '✔'} {requirement}" + (f": {fault}" if fault else ""))
    failed = sum(not one["ok"] for one in findings)
    if json_file is not None:
        write_json({"strategy": name, "ok": not failed, "findings": findings}, json_file)
    elif failed:
        say(f"{failed} of {len(findings)} requirements are not met")
    else:
        say(f"all {len(findings)} requirements are met: `p2ptrain swarm create --strategy {name}`")
    if failed:
        raise click.exceptions.Exit(Exit.FAILED)


def _facts(rules: Rules) -> dict[str, Any]:
    settings = [
        {"name": one.name, "range": one.range, "default": _default(one), "meaning": one.meaning}
        for one in fields_of(rules.config)
    ]
    messages = [message.__name__ for message in rules.messages]
    document = inspect.getdoc(module_of(rules)) or ""
    return {"name": rules.name, "document": document, "settings": settings, "messages": messages}


def _settings(rules: Rules) -> str:
    rows = [[one.name, one.default or "", one.meaning] for one in fields_of(rules.config)]
    return table([["SETTING", "DEFAULT", "MEANING"], *rows])


def _default(one: Field) -> Any:
    return one.value if isinstance(one.value, bool | int | float | str) else None
