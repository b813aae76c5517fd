"""The owner's settings: config list|get|set|unset|edit|check|path. All work with and without a daemon."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2ptrain.cli.context import daemon_of
from p2ptrain.cli.main import home_option
from p2ptrain.cli.output import json_option, say, table, warn, write_json
from p2ptrain.cli.progress import others_speak
from p2ptrain.protocol.errors import ConfigError, NotRunningError

if TYPE_CHECKING:
    from p2ptrain.control.api import Setting, Settings

ORIGINS = {"default": "", "file": "file", "environment": "variable", "flag": "command line"}


@click.group()
def config() -> None:
    """Show and change the settings.

    What counts, from most to least: the command line, variables such as P2PTRAIN_LIMITS_UPLOAD, the file
    config.toml, the default.
    """


@config.command("list", epilog="\b\nExamples:\n  p2ptrain config list\n  p2ptrain config list --origin")
@click.option("--origin", is_flag=True, help="Show where each value comes from, not what it is for.")
@json_option
@home_option
@click.pass_obj
def list_(home: str | None, origin: bool, json_file: str | None) -> None:
    """List all settings, and what each is for."""
    found = _settings(home)
    if json_file is not None:
        write_json(found, json_file)
        return
    last = [ORIGINS[one.origin] if origin else one.help for one in found.settings]
    rows = [[one.name, _as_typed(one), more] for one, more in zip(found.settings, last, strict=True)]
    click.echo(table([["SETTING", "VALUE", "FROM" if origin else "FOR"], *rows]))


@config.command(epilog="\b\nExample:\n  p2ptrain config get limits.upload")
@click.argument("setting")
@home_option
@click.pass_obj
def get(home: str | None, setting: str) -> None:
    """Show one SETTING."""
    click.echo(_as_typed(_one(_settings(home), setting)))


@config.command(
    "set",
    epilog="\b\nExamples:\n  p2ptrain config set limits.upload 2MB/s\n"
    "  p2ptrain config set when.hours 'mon-fri 23:00-07:00' sat-sun",
)
@click.argument("setting")
@click.argument("values", nargs=-1, required=True, metavar="VALUE...")
@home_option
@click.pass_obj
def set_(home: str | None, setting: str, values: tuple[str, ...]) -> None:
    """Write a SETTING into the file, and have the daemon obey it. Comments in the file stay."""
    import msgspec

    _change(home, setting, values[0] if len(values) == 1 else msgspec.json.encode(values).decode())


@config.command(epilog="\b\nExample:\n  p2ptrain config unset limits.upload")
@click.argument("setting")
@home_option
@click.pass_obj
def unset(home: str | None, setting: str) -> None:
    """Take a SETTING out of the file: the default holds again."""
    _change(home, setting, None)


@config.command(epilog="\b\nExample:\n  p2ptrain config edit")
@home_option
@click.pass_obj
def edit(home: str | None) -> None:
    """Open the file in your editor; what you save is checked, and obeyed."""
    from p2ptrain.daemon.config import read_config, read_file
    from p2ptrain.daemon.settings import HEAD, replace_file

    path = _file(home)
    text = read_file(path).decode(errors="replace") or HEAD
    while (edited := _edited(text)) is not None:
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
            say(daemon_of(home).reload().message)
        except NotRunningError:
            say("it counts when p2ptrain starts")
        return
    say("nothing was changed")


def _edited(text: str) -> str | None:
    with others_speak():
        return click.edit(text, extension=".toml")


@config.command(epilog="\b\nExample:\n  p2ptrain config check")
@home_option
@click.pass_obj
def check(home: str | None) -> None:
    """Say whether the settings can be used."""
    from p2ptrain.daemon.config import load_config
    from p2ptrain.daemon.doctor.computer import try_settings

    if troubles := try_settings(load_config(_file(home))):
        raise ConfigError("; ".join(troubles), "`p2ptrain config set` changes a setting")
    say("the settings are good")


@config.command(epilog="\b\nExample:\n  p2ptrain config path")
@json_option
@home_option
@click.pass_obj
def path(home: str | None, json_file: str | None) -> None:
    """Show where everything lies."""
    from p2ptrain.daemon.home import find_home
    from p2ptrain.tasks.loaders.files import cache

    place = find_home(home)
    places = {"home": place.path, "settings": place.config, "log": place.log, "swarms": place.swarms}
    places["data"] = cache()
    if json_file is not None:
        write_json({name: str(one) for name, one in places.items()}, json_file)
        return
    for name, one in places.items():
        click.echo(f"{name:<10}{one}")


def _as_typed(setting: "Setting") -> str:
    """Return a text without the quotes and escapes of TOML, unless it cannot be printed then."""
    import tomllib

    with suppress(tomllib.TOMLDecodeError):
        value = tomllib.loads(f"value = {setting.value}")["value"]
        if isinstance(value, str) and value.isprintable():
            return value
    return setting.value


def _file(home: str | None) -> Path:
    from p2ptrain.daemon.home import find_home

    return find_home(home).config


def _settings(home: str | None) -> "Settings":
    """Ask the daemon, which knows what it was started with; without one, read the file."""
    try:
        return daemon_of(home).settings()
    except NotRunningError:
        from p2ptrain.daemon.settings import show

        return show(_file(home))


def _one(found: "Settings", name: str) -> "Setting":
    for one in found.settings:
        if one.name == name:
            return one
    from p2ptrain.daemon.config import find

    find(name)
    raise ConfigError(f"the daemon does not know `{name}`", "restart it: it is of another version")


def _change(home: str | None, name: str, value: str | None) -> None:
    from p2ptrain.daemon.config import read_config, read_file
    from p2ptrain.daemon.doctor.computer import try_settings
    from p2ptrain.daemon.settings import check, in_toml, write

    path = _file(home)
    read = check(path, name, value)
    value = None if read is None else in_toml(read)  # a path is meant from here, not from the daemon's folder
    try:
        say(daemon_of(home).set(name, value).message)
    except NotRunningError:
        write(path, name, value)
        say(f"{name}: written{f' as {value}' if value else ''}; it counts when p2ptrain starts")
    for trouble in try_settings(read_config(read_file(path), str(path)), name):
        warn(f"warning: {trouble}")
