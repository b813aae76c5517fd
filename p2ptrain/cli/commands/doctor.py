"""`doctor`: diagnose problems and suggest fixes."""

import shutil

import click

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import COLOURS, WRAP_WIDTH_MAX, Exit, json_option, paint, wrap, write_json
from p2ptrain.cli.common.progress import waiting
from p2ptrain.control.api import Finding
from p2ptrain.home.home import Home
from p2ptrain.protocol.types import plural

GLYPHS = {"ok": "✔", "warning": "▲", "failure": "✖", "skipped": "–"}

NAME_CHARS = 9
STATE_CHARS = 7


@click.command(
    epilog="\b\nExamples:\n  p2ptrain doctor\n  p2ptrain doctor --json bug.json\n\n"
    "The JSON file is safe to share: it contains no keys, invites or public addresses. "
    "`p2ptrain bench gpu` also trains on the GPU, and checks its results."
)
@json_option
@pass_home
def doctor(home: Home, json_file: str | None) -> None:
    """Check this computer and its settings for problems, and the network too if the daemon is running."""
    from p2ptrain.daemon.doctor.diagnosis import diagnose, examine

    with waiting("checking files, the network and torch, which can be slow to load"):
        findings = examine(home)
    if json_file is not None:
        write_json(diagnose(findings), json_file)
    else:
        width = min(shutil.get_terminal_size().columns, WRAP_WIDTH_MAX)
        click.echo("\n".join(line for finding in findings for line in format_finding(finding, width)))
        click.echo(summary(findings))
    if any(finding.state == "failure" for finding in findings):
        raise click.exceptions.Exit(Exit.FAILED)


def format_finding(finding: Finding, width: int) -> list[str]:
    """Format a finding, with its fix below it."""
    glyph = GLYPHS[finding.state]
    head = f"{glyph} {finding.state:<{STATE_CHARS}}  {finding.name:<{NAME_CHARS}} "
    fix = f"{' ' * len(head)}fix: "
    lines = wrap(finding.seen, head, max(width, len(head) + 20))
    lines += wrap(finding.repair, fix, max(width, len(fix) + 20))
    colour = paint(glyph, finding.state) if finding.state in COLOURS else glyph
    return [lines[0].replace(glyph, colour, 1), *lines[1:]]


def summary(findings: tuple[Finding, ...]) -> str:
    count = {state: sum(finding.state == state for finding in findings) for state in GLYPHS}
    verdict = "nothing is broken in what was checked" if count["skipped"] else "nothing is broken"
    if count["failure"]:
        verdict = "something is broken"
    return (
        f"{verdict}: {count['ok']} ok, {plural(count['warning'], 'warning')}, {count['failure']} failed, "
        f"{count['skipped']} skipped"
    )
