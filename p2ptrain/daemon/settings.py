"""The owner's settings explained and changed, one by one: what front ends and `p2ptrain config` show.

The file belongs to the owner: one value is changed where it stands, and all the rest, comments too, stays.
"""

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import tomlkit
from msgspec import Meta
from tomlkit.exceptions import TOMLKitError

from p2ptrain.control.api import Done, SetCommand, Setting, Settings
from p2ptrain.daemon.config import (
    Config,
    find,
    get,
    load_config,
    parse,
    plain,
    put,
    read_config,
    read_file,
    settings,
    variable,
)
from p2ptrain.net.trust.identity import write_private
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.validation import Size
from p2ptrain.trainer.data import folders

HEAD = "# Settings of p2ptrain. `p2ptrain config list` explains them.\n"

LATER = ("network.", "training.", "limits.memory", "limits.relay")
"""Settings that a running daemon does not take over: how their names begin."""

Given = Mapping[str, Any]
"""What the command line put in the place of settings, by their names."""


NOTHING: Given = {}


def show(path: Path, given: Given = NOTHING, environment: Mapping[str, str] = os.environ) -> Settings:
    """Explain all settings, and say what they are and why.

    Raises:
        ConfigError: see `load_config`.
    """
    config, written = load_config(path, environment), tomlkit.parse(read_file(path)).unwrap()

    def explain(name: str) -> Setting:
        origin: Literal["default", "file", "environment", "flag"] = "default"
        if name in given:
            origin = "flag"
        elif variable(name) in environment:
            origin = "environment"
        elif _find(written, name) is not None:
            origin = "file"
        kind, *notes = get_args(settings()[name].type)
        help_ = " ".join(note.description or "" for note in notes if isinstance(note, Meta)).strip()
        return Setting(name, in_toml(given.get(name, get(config, name))), origin, help_, _choices(kind))

    return Settings(str(path), tuple(map(explain, settings())))


def check(path: Path, name: str, text: str | None) -> Any:
    """Return a value as it is to be written, from what people type; None: the default.

    Raises:
        ConfigError: there is no such setting, or it cannot have that value, or another one is wrong.
    """
    find(name)
    try:
        config = read_config(read_file(path), str(path))
    except ConfigError:  # the wrong value may be the one that is replaced
        config = read_config(_edited(path, name, None), str(path))
    if text is None:
        return None
    value = parse(name, text, name)
    if isinstance(find(name).default, Size) and re.fullmatch(r"[1-9][0-9]{0,3}", text.strip()):
        raise ConfigError(f"{name} would be {text} bytes", f"add the unit: {text}MB or {text}GB")
    put(config, name, value, name)
    return folders.absolute(value) if name == "training.data" else value


def write(path: Path, name: str, text: str | None) -> None:
    """Put one value into the owner's file; None: take it out, and the default holds.

    Raises:
        ConfigError: see `check`; the file stays as it is.
    """
    replace_file(path, _edited(path, name, check(path, name, text)))


def _edited(path: Path, name: str, value: Any) -> bytes:
    """Return the file with another value; as it is, if it has no place for one."""
    data = read_file(path)
    try:
        document = tomlkit.parse(data.decode() or HEAD)
    except (UnicodeDecodeError, TOMLKitError):
        return data
    *tables, last = name.split(".")
    table: Any = document
    for one in tables:  # a heading would take what stands below `limits.upload = …` for its own
        table = table.setdefault(one, tomlkit.table() if table is document else tomlkit.inline_table())
        if not isinstance(table, dict):
            return data
    if value is None:
        table.pop(last, None)
    else:
        table[last] = value
    return tomlkit.dumps(document).encode()


def replace_file(path: Path, data: bytes) -> None:
    """Write the owner's file at once; where it is a link, what that leads to.

    Raises:
        ConfigError: it cannot be written.
    """
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_private(path.resolve(), data)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from None


def in_toml(value: Any) -> str:
    """Write a value as it would stand in the file."""
    return str(tomlkit.item(plain(value)).as_string())


class Obeyed:
    """The settings that a daemon works by.

    Args:
        path: the owner's file.
        config: how it was started: the file, and in its place what the command line said.
        obey: has everybody work by others from now on, but for those of `LATER`.
    """

    def __init__(self, path: Path, config: Config, obey: Callable[[Config], None]) -> None:
        self._path, self._config, self._obey = path, config, obey
        read = load_config(path)
        self._given = {name: get(config, name) for name in _changed(read, config)}

    def show(self) -> Settings:
        """Explain all settings."""
        return show(self._path, self._given)

    def set(self, command: SetCommand) -> Done:
        """Change one in the owner's file, and obey it.

        Raises:
            ConfigError: see `write`.
        """
        name = command.name
        write(self._path, name, command.value)
        self.reload()
        if name in self._given:
            when = "once p2ptrain is started without saying otherwise on the command line"
        elif variable(name) in os.environ:
            when = f"once {variable(name)} is gone, which says otherwise"
        else:
            when = "after a restart" if name.startswith(LATER) else "from now on"
        written = in_toml(get(read_config(read_file(self._path), str(self._path)), name))
        return Done(f"{name} is {written} {when}")

    def reload(self) -> str:
        """Read the file again, and obey it; return what changed, in words.

        Raises:
            ConfigError: something in it is wrong; what was obeyed stays.
        """
        config = load_config(self._path)
        for name, value in self._given.items():
            config = put(config, name, plain(value), "the command line")
        changed = _changed(self._config, config)
        if not changed:
            return ""
        self._config = config
        self._obey(config)
        later = [name for name in changed if name.startswith(LATER)]
        return f"{', '.join(later)} will count after a restart" if later else "they count from now on"


def _changed(old: Config, new: Config) -> list[str]:
    return [name for name in settings() if get(old, name) != get(new, name)]


def _find(tree: Any, name: str) -> Any:
    for one in name.split("."):
        tree = tree.get(one) if isinstance(tree, dict) else None
    return tree


def _choices(kind: Any) -> tuple[str, ...]:
    """Return all that a setting may be, where that is little."""
    if kind is bool:
        return "true", "false"
    return tuple(map(in_toml, get_args(kind))) if get_origin(kind) is Literal else ()
