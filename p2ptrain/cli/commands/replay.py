"""`replay`: run a journal again, and report where the node decides otherwise."""

from pathlib import Path

import click

from p2ptrain.cli.common.options import home_option, trust_option
from p2ptrain.cli.common.output import Exit, json_option, print_result
from p2ptrain.cli.common.progress import waiting


@click.command(
    epilog="\b\nExample:\n  p2ptrain replay ~/.local/share/p2ptrain/swarms/73f2eff4*/journal\n\n"
    "`p2ptrain swarm show` prints the swarm's folder."
)
@click.argument("journal", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@trust_option
@json_option
@home_option
def replay(journal: Path, trusted: tuple[str, ...], json_file: str | None) -> None:
    """Replay a daemon's JOURNAL and check that the node makes the same decisions."""
    from p2ptrain.home.journal import replay as replay_journal

    with waiting("replaying"):
        count, divergences = replay_journal(journal, trusted)
    text = f"{count} inputs replayed, all effects match"
    if divergences:
        first = divergences[0]
        text = (
            f"{len(divergences)} of {count} inputs produced different effects; "
            f"the first is number {first.index}, {first.event} at {first.now:.3f} s"
        )
    print_result({"inputs": count, "divergences": divergences}, text, json_file)
    if divergences:
        raise click.exceptions.Exit(Exit.FAILED)
