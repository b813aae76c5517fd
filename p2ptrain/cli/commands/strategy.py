"""`strategy`: list, describe and check strategies. Descriptions come from their code."""

from collections.abc import Iterator
from types import ModuleType
from typing import Any

import click

from p2ptrain.cli.common.output import Exit, json_option, print_result, say, write_json
from p2ptrain.cli.common.progress import waiting
from p2ptrain.coordination.contract import Rules
from p2ptrain.display.formatting import table
from p2ptrain.node.strategies import installed, load
from p2ptrain.node.strategies import names as built_in_names
from p2ptrain.operations.tasks.descriptions import (
    BUILT_IN,
    FieldDoc,
    describe,
    fields_of,
    module_document,
    module_of,
    summary_of,
)
from p2ptrain.operations.tasks.loading import allow_local_import
from p2ptrain.protocol.messages import STRATEGY_KIND_FIRST


@click.group()
def strategy() -> None:
    """Inspect a strategy, or check your own."""


@strategy.command("list", epilog="\b\nExample:\n  p2ptrain strategy list")
@json_option
def list_(json_file: str | None) -> None:
    """List the built-in and installed strategies."""
    found = [{"name": name, "from": BUILT_IN, "what": summary_of(load(name))} for name in built_in_names()]
    found += [{"name": name, "from": source, "what": ""} for name, source in installed().items()]
    rows = [["NAME", "FROM", "DESCRIPTION"], *(list(row.values()) for row in found)]
    print_result({"strategies": found}, table(rows), json_file)


@strategy.command("show", epilog="\b\nExample:\n  p2ptrain strategy show gossip")
@click.argument("name", metavar="STRATEGY")
@click.option("--page", "as_page", is_flag=True, help="Write a Markdown page with a state diagram.")
@json_option
def show(name: str, as_page: bool, json_file: str | None) -> None:
    """Describe a strategy, its settings and its messages."""
    allow_local_import(name)
    rules = load(name)
    if json_file is not None:
        write_json(_details(rules), json_file)
    elif as_page:
        click.echo(page(rules), nl=False)
    else:
        click.echo(f"{module_document(rules)}\n\n{_settings(rules)}")
        messages = ", ".join(message.__name__ for message in rules.messages)
        click.echo(f"\nmessages: {messages or 'none'}")


@strategy.command(
    "check",
    epilog="\b\nExamples:\n  p2ptrain strategy check gossip\n  p2ptrain strategy check my_module:Strategy",
)
@click.argument("name", metavar="STRATEGY")
@json_option
def check(name: str, json_file: str | None) -> None:
    """Test a strategy in small simulated swarms, with all kinds of faults, and report what fails."""
    from p2ptrain.sim.conformance import examine

    allow_local_import(name)
    findings = []
    with waiting("simulating small swarms"):
        for requirement, fault in examine(name):
            findings.append({"requirement": requirement, "ok": not fault, "fault": fault})
            if json_file is None:
                click.echo(f"{'✖' if fault else '✔'} {requirement}" + (f": {fault}" if fault else ""))
    failed = sum(not item["ok"] for item in findings)
    if json_file is not None:
        write_json({"strategy": name, "ok": not failed, "findings": findings}, json_file)
    elif failed:
        say(f"{failed} of {len(findings)} requirements are not met")
    else:
        say(f"all {len(findings)} requirements are met: `p2ptrain swarm create --strategy {name}`")
    if failed:
        raise click.exceptions.Exit(Exit.FAILED)


def _details(rules: Rules) -> dict[str, Any]:
    settings = [
        {"name": item.name, "range": item.range, "default": _default(item), "meaning": item.meaning}
        for item in fields_of(rules.config)
    ]
    messages = [message.__name__ for message in rules.messages]
    return {
        "name": rules.name,
        "document": module_document(rules),
        "settings": settings,
        "messages": messages,
    }


def _settings(rules: Rules) -> str:
    rows = [[item.name, item.default or "", item.meaning] for item in fields_of(rules.config)]
    return table([["SETTING", "DEFAULT", "MEANING"], *rows])


def _default(item: FieldDoc) -> Any:
    return item.value if isinstance(item.value, bool | int | float | str) else None


def page(rules: Rules) -> str:
    """Return a strategy's reference page in Markdown."""
    lines = [f"# {rules.name}", "", module_document(rules), "", "## Settings", ""]
    lines += [describe(rules.config).text, "", *_table("setting", fields_of(rules.config)), ""]
    lines += ["## Messages", ""]
    for kind, message in enumerate(rules.messages, start=STRATEGY_KIND_FIRST):
        lines += [f"### {message.__name__}, kind {kind}", "", describe(message).text, ""]
        lines += [*_table("field", fields_of(message)), ""]
    if not rules.messages:
        lines += ["None: this strategy uses only reports.", ""]
    diagram = list(_states(module_of(rules)))
    if diagram:
        lines += ["## States", "", "```mermaid", "stateDiagram-v2", *diagram, "```", ""]
    return "\n".join(lines).rstrip() + "\n"


def _table(head: str, fields: list[FieldDoc]) -> Iterator[str]:
    yield f"| {head} | range | default | |"
    yield "|---|---|---|---|"
    for item in fields:
        cells = (f"`{item.name}`", item.range, item.default or "", item.meaning)
        yield f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def _states(module: ModuleType) -> Iterator[str]:
    """Yield a Mermaid diagram of the module's phases and transitions."""
    phases, transitions = getattr(module, "Phase", None), getattr(module, "PHASES", None)
    if phases is None or transitions is None:
        return
    named = list(phases)
    for phase in named:
        yield f"    {phase.name}: {phase.value}"
    yield f"    [*] --> {named[0].name}"
    for (before, cause), after in transitions.items():
        yield f"    {before.name} --> {after.name}: {cause}"
    for phase in named:
        if all(before is not phase for before, _ in transitions):
            yield f"    {phase.name} --> [*]"
