"""`privacy`: show what leaves this computer."""

import click

from p2ptrain.cli.common.consent import ask_before_others_come
from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, print_result, warn
from p2ptrain.data.personal import rules
from p2ptrain.home import consent
from p2ptrain.home.home import Home
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.frontend import say
from p2ptrain.operations.home import daemon_status, find_swarm, notify_daemon
from p2ptrain.operations.privacy import disclosure, replacing, screen


@click.command(epilog="\b\nExamples:\n  p2ptrain privacy\n  p2ptrain privacy friends --json")
@click.argument("swarm", required=False)
@click.option("--ask", is_flag=True, hidden=True, help="Ask as the first `invite` does; for `top`.")
@click.option(
    "--allow-public", is_flag=True, help="Agree that anyone may get the model, with what it has learnt here."
)
@json_option
@pass_home
def privacy(home: Home, swarm: str | None, ask: bool, allow_public: bool, json_file: str | None) -> None:
    """Show what leaves this computer of your files. SWARM is by default the one joined last.

    It lists the classes, categories and words that other members get, and the lines that the model is most
    likely to recite.
    """
    folder = find_swarm(home, swarm)
    if ask:
        return ask_before_others_come(folder, yes=False)
    if allow_public:
        consent.allow_public(folder)
        say(f"you have agreed that anyone may get the model of `{folder.title}`; this cannot be taken back")
        return notify_daemon(home, folder)
    manifest = folder.manifest()
    path = folder.own_data().path
    found = disclosure.Disclosure()
    if manifest.needs_files and path:
        _apply_settings(home, folder)
        found = disclosure.of(manifest, path, folder.files, is_founder=folder.root() is not None)
        text = "\n".join(screen.full(folder, found))
    else:
        text = _without_private_files(folder)
    return print_result(found, text, json_file)


def _apply_settings(home: Home, folder: SwarmFolder) -> None:
    if daemon_status(home, folder) is None:
        replacing.refresh(home, folder)
    elif rules.read(folder.files) not in (None, replacing.chosen(home)):
        warn("the settings under `privacy` have changed; they apply after `p2ptrain stop` and `start`")


def _without_private_files(folder: SwarmFolder) -> str:
    manifest = folder.manifest()
    if manifest.shares_data:
        text = f"`{folder.title}` shares its data: every member gets all of it."
    elif manifest.needs_files:
        text = f"`{folder.title}` reads none of your files, as you have not given it any."
    else:
        text = f"`{folder.title}` sends weights and scores. They can reveal the data that your task reads."
    if consent.was_private(folder, folder.swarm_state()):
        text += " An earlier stage has read private files, and the model can still recite them."
    return text
