"""`config`: show and change settings, with or without a running daemon."""

import os
import sys

import click
import msgspec

from p2ptrain.cli.common.context import pass_home
from p2ptrain.cli.common.output import json_option, print_result, say, warn
from p2ptrain.cli.common.progress import status_line_hidden
from p2ptrain.control.api import Setting, Settings
from p2ptrain.display.formatting import setting_value, table
from p2ptrain.home.config import find, load_config, read_config, read_file
from p2ptrain.home.home import Home
from p2ptrain.home.settings import HEAD, in_toml, replace_file, show, write
from p2ptrain.home.settings import check as check_setting
from p2ptrain.operations.home import connect
from p2ptrain.protocol.errors import ConfigError, NotRunningError
from p2ptrain.system import caches

ORIGINS = {"default": "", "file": "file", "environment": "variable", "flag": "command line"}


@click.group()
def config() -> None:
    """Show and change settings.

    The command line takes precedence, then environment variables such as P2PTRAIN_LIMITS_UPLOAD, then
    config.toml, then the defaults.
    """


@config.command("list", epilog="\b\nExamples:\n  p2ptrain config list\n  p2ptrain config list --origin")
@click.option("--origin", is_flag=True, help="Show where each value comes from instead of its description.")
@json_option
@pass_home
def list_(home: Home, origin: bool, json_file: str | None) -> None:
    """List all settings with their values and descriptions."""
    found = _settings(home)
    rows = [
        [entry.name, setting_value(entry), ORIGINS[entry.origin] if origin else entry.help]
        for entry in found.settings
    ]
    print_result(found, table([["SETTING", "VALUE", "FROM" if origin else "DESCRIPTION"], *rows]), json_file)


@config.command(epilog="\b\nExample:\n  p2ptrain config get limits.upload")
@click.argument("setting")
@pass_home
def get(home: Home, setting: str) -> None:
    """Print the value of SETTING."""
    click.echo(setting_value(_find_setting(_settings(home), setting)))


@config.command(
    "set",
    epilog="\b\nExamples:\n  p2ptrain config set limits.upload 2MB/s\n"
    "  p2ptrain config set when.hours 'mon-fri 23:00-07:00' sat-sun",
)
@click.argument("setting")
@click.argument("values", nargs=-1, required=True, metavar="VALUE...")
@pass_home
def set_(home: Home, setting: str, values: tuple[str, ...]) -> None:
    """Save SETTING and apply it to the running daemon. Comments in the config file are kept."""
    _change(home, setting, values[0] if len(values) == 1 else msgspec.json.encode(values).decode())


@config.command(epilog="\b\nExample:\n  p2ptrain config unset limits.upload")
@click.argument("setting")
@pass_home
def unset(home: Home, setting: str) -> None:
    """Reset SETTING to its default."""
    _change(home, setting, None)


@config.command(epilog="\b\nExample:\n  p2ptrain config edit")
@pass_home
def edit(home: Home) -> None:
    """Open the config file in your editor. Changes are checked and applied when you close it."""
    path = home.config
    text = read_file(path).decode(errors="replace") or HEAD
    while (edited := _open_editor(text)) is not None:
        try:
            read_config(edited.encode(), str(path))
        except ConfigError as error:
            say(f"{error.message}{f'; {error.hint}' if error.hint else ''}")
            if not click.confirm("Edit it again?", default=True, err=True):
                break
            text = edited
            continue
        replace_file(path, edited.encode())
        try:
            say(connect(home).reload().message)
        except NotRunningError:
            say("saved; the changes take effect when p2ptrain starts")
        return
    say("nothing was changed")


def _open_editor(text: str) -> str | None:
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR")
    if editor and sys.platform == "win32":
        editor = editor.replace("\\", "/")  # click takes a backslash for an escape
    with status_line_hidden():
        return click.edit(text, editor, extension=".toml")


@config.command(epilog="\b\nExample:\n  p2ptrain config check")
@pass_home
def check(home: Home) -> None:
    """Check that the settings are valid."""
    from p2ptrain.daemon.doctor.computer import try_settings

    if problems := try_settings(load_config(home.config)):
        raise ConfigError("; ".join(problems), "change settings with `p2ptrain config set`")
    say("the settings are valid")


@config.command(epilog="\b\nExample:\n  p2ptrain config path")
@json_option
@pass_home
def path(home: Home, json_file: str | None) -> None:
    """Show where p2ptrain keeps its files."""
    from p2ptrain.data.loaders.files import cache

    paths = {"home": home.path, "settings": home.config, "log": home.log, "swarms": home.swarms}
    paths["data"] = cache()
    paths["cache"] = caches.path()
    text = "\n".join(f"{name:<10}{entry}" for name, entry in paths.items())
    print_result({name: str(entry) for name, entry in paths.items()}, text, json_file)


def _settings(home: Home) -> Settings:
    """Ask the daemon, which also knows its command-line options. Read the file if it is not running."""
    try:
        return connect(home).settings()
    except NotRunningError:
        return show(home.config)


def _find_setting(found: Settings, name: str) -> Setting:
    for entry in found.settings:
        if entry.name == name:
            return entry
    find(name)
    raise ConfigError(f"the daemon does not know `{name}`", "restart it: it is running a different version")


def _change(home: Home, name: str, value: str | None) -> None:
    from p2ptrain.daemon.doctor.computer import try_settings

    path = home.config
    parsed = check_setting(path, name, value)
    value = None if parsed is None else in_toml(parsed)  # resolve paths here, not in the daemon
    try:
        say(connect(home).set(name, value).message)
    except NotRunningError:
        write(path, name, value)
        say(f"{name}: saved{f' as {value}' if value else ''}; takes effect when p2ptrain starts")
    for problem in try_settings(read_config(read_file(path), str(path)), name):
        warn(f"warning: {problem}")
