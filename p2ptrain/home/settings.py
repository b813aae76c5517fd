"""Shows and edits individual settings, for `p2ptrain config` and front ends.

Edits change one value in place and preserve the rest of the user's file, including comments.
"""

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, Union, get_args, get_origin

from msgspec import Meta, toml

from p2ptrain.control.api import Done, SetCommand, Setting, Settings
from p2ptrain.home.config import (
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
from p2ptrain.protocol.errors import ConfigError, writing
from p2ptrain.protocol.validation import Size
from p2ptrain.system import durable
from p2ptrain.trainer.data import folders

HEAD = "# Settings of p2ptrain. `p2ptrain config list` explains them.\n"

NEED_RESTART = (
    "network.",
    "training.",
    "limits.memory",
    "limits.relay",
    "page.serve",
    "page.listen",
    "page.port",
    "privacy.",
)
"""Name prefixes of the settings that a running daemon cannot apply."""

Overrides = Mapping[str, Any]
"""Command-line overrides by setting name."""


NO_OVERRIDES: Overrides = {}


def show(
    path: Path, overrides: Overrides = NO_OVERRIDES, environment: Mapping[str, str] = os.environ
) -> Settings:
    """Return each setting's value, origin and help. Raise ConfigError if any is invalid."""
    config, written = load_config(path, environment), toml.decode(read_file(path))

    def explain(name: str) -> Setting:
        origin: Literal["default", "file", "environment", "flag"] = "default"
        if name in overrides:
            origin = "flag"
        elif variable(name) in environment:
            origin = "environment"
        elif _find(written, name) is not None:
            origin = "file"
        kind, *notes = get_args(settings()[name].type)
        help_ = " ".join(note.description or "" for note in notes if isinstance(note, Meta)).strip()
        return Setting(name, in_toml(overrides.get(name, get(config, name))), origin, help_, _choices(kind))

    return Settings(str(path), tuple(map(explain, settings())))


def check(path: Path, name: str, text: str | None) -> Any:
    """Validate user input and return the value to write. None stands for the default.

    Raises:
        ConfigError: the setting is unknown, or its value or another setting is invalid.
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
    """Set a value in the file, or remove it if `text` is None. A ConfigError leaves the file unchanged."""
    replace_file(path, _edited(path, name, check(path, name, text)))


def _edited(path: Path, name: str, value: Any) -> bytes:
    """Return the file's contents with one value changed, or unchanged if its structure is invalid."""
    import tomlkit  # it would cost an idle daemon a megabyte
    from tomlkit.exceptions import TOMLKitError

    data = read_file(path)
    try:
        document = tomlkit.parse(data.decode() or HEAD)
    except UnicodeDecodeError, TOMLKitError:
        return data
    *tables, last = name.split(".")
    table: Any = document
    for one in tables:  # a nested table header would capture the lines below `limits.upload = …`
        table = table.setdefault(one, tomlkit.table() if table is document else tomlkit.inline_table())
        if not isinstance(table, dict):
            return data
    if value is None:
        table.pop(last, None)
    else:
        table[last] = value
    return tomlkit.dumps(document).encode()


def replace_file(path: Path, data: bytes) -> None:
    """Replace the file atomically, following symlinks, or raise ConfigError."""
    with writing(path):
        durable.make_folder(path.parent)
        durable.write(path.resolve(), data)


def in_toml(value: Any) -> str:
    import tomlkit

    return str(tomlkit.item(plain(value)).as_string())


class LiveSettings:
    """The settings of a running daemon.

    Args:
        config: the settings at startup, including command-line overrides.
        apply: called with changed settings. Those in NEED_RESTART have no effect yet.
    """

    def __init__(self, path: Path, config: Config, apply: Callable[[Config], None]) -> None:
        self._path, self._config, self._apply = path, config, apply
        read = load_config(path)
        self._overrides = {name: get(config, name) for name in _changed(read, config)}

    def show(self) -> Settings:
        return show(self._path, self._overrides)

    def set(self, command: SetCommand) -> Done:
        """Write and apply one setting, or raise ConfigError."""
        name = command.name
        write(self._path, name, command.value)
        self.reload()
        if name in self._overrides:
            when = "once p2ptrain is started without the command-line option that overrides it"
        elif variable(name) in os.environ:
            when = f"once {variable(name)}, which overrides it, is unset"
        else:
            when = "after a restart" if name.startswith(NEED_RESTART) else "from now on"
        written = in_toml(get(read_config(read_file(self._path), str(self._path)), name))
        return Done(f"{name} is {written} {when}")

    def reload(self) -> str:
        """Apply the file again and describe any changes. A ConfigError leaves the settings unchanged."""
        config = load_config(self._path)
        for name, value in self._overrides.items():
            config = put(config, name, plain(value), "the command line")
        changed = _changed(self._config, config)
        if not changed:
            return ""
        self._config = config
        self._apply(config)
        later = [name for name in changed if name.startswith(NEED_RESTART)]
        return f"{', '.join(later)} will apply after a restart" if later else "they apply from now on"


def _changed(old: Config, new: Config) -> list[str]:
    return [name for name in settings() if get(old, name) != get(new, name)]


def _find(tree: Any, name: str) -> Any:
    for one in name.split("."):
        tree = tree.get(one) if isinstance(tree, dict) else None
    return tree


def _choices(kind: Any) -> tuple[str, ...]:
    """Return the possible values of a boolean or literal setting."""
    if kind is bool:
        return "true", "false"
    if get_origin(kind) is Union:
        return tuple(choice for one in get_args(kind) for choice in _choices(one))
    return tuple(map(in_toml, get_args(kind))) if get_origin(kind) is Literal else ()
