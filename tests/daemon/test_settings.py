"""Showing and editing settings by name, with and without a daemon."""

from pathlib import Path

import pytest

from lab.daemon.helpers import Home
from p2ptrain.control.api import SetCommand, Setting
from p2ptrain.control.client import Client
from p2ptrain.display.formatting import setting_value
from p2ptrain.home.config import Config, get, load_config, parse, put, settings, variable
from p2ptrain.home.settings import LiveSettings, in_toml, show, write
from p2ptrain.protocol.errors import ConfigError, ControlError
from tests.systems import wine_lacks

OWN = """\
# my settings
name = "otter"   # as in the river

[limits]
# the line is slow
upload = '1MB/s'
when_i_forgot = 3
"""


def test_one_value_changes_and_everything_else_stays(tmp_path: Path) -> None:
    path, own = tmp_path / "config.toml", OWN.replace("when_i_forgot = 3\n", "")
    path.write_text(own)
    write(path, "limits.upload", "16Mbit")
    assert path.read_text() == own.replace("1MB/s", "2MB/s")
    write(path, "limits.upload", None)
    write(path, "limits.in_use.duty", "30%")
    write(path, "when.hours", "23:00-07:00")
    write(path, "when.not_while", '["blender", "a b"]')
    for kept in ("# my settings", "# as in the river", "# the line is slow"):
        assert kept in path.read_text()
    config = load_config(path, {})
    assert (config.limits.upload, config.limits.in_use.duty) == (0, 0.3)
    assert (config.when.hours, config.when.not_while) == (("23:00-07:00",), ("blender", "a b"))
    write(path, "when.not_while", "blender, a b")
    assert load_config(path, {}).when.not_while == ("blender", "a b")


@pytest.mark.parametrize(
    "own", ['limits.upload = "1MB/s"\nname = "otter"\n', '\ufeffname = "otter"\n[limits]\nupload = "1MB/s"\n']
)
def test_edits_preserve_dotted_keys_and_tolerate_a_bom(tmp_path: Path, own: str) -> None:
    path = tmp_path / "config.toml"
    path.write_text(own, encoding="utf-8")
    write(path, "limits.in_use.duty", "30%")
    config = load_config(path, {})
    assert (config.name, config.limits.upload, config.limits.in_use.duty) == ("otter", 1e6, 0.3)


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("limits.uplod", "1MB/s", "did you mean `limits.upload`"),
        ("limits", "1", "there is no setting `limits`"),
        ("limits.upload", "fast", "2MB/s"),
        ("limits.upload", "5kB/s", "at least 50kB/s"),
        ("limits.threads", "many", "limits.threads cannot be `many`"),
        ("limits.threads", "", "limits.threads cannot be ``"),
        ("network.port", "22", "below 1024"),
        ("network.lan", "perhaps", "true or false"),
        ("training.precision", "f8", "'f8'"),
        ("name", '"', "name cannot be"),
        ("name", "a" * 41, "at most 40 characters"),
        ("when.hours", "at night", "at night"),
    ],
)
def test_an_invalid_value_is_reported_and_not_written(
    tmp_path: Path, name: str, text: str, words: str
) -> None:
    path = tmp_path / "config.toml"
    with pytest.raises(ConfigError) as raised:
        write(path, name, text)
    assert words in str(raised.value)
    assert not path.exists()


def test_an_invalid_file_is_left_unchanged(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text(OWN)
    with pytest.raises(ConfigError, match="when_i_forgot"):
        write(tmp_path / "config.toml", "name", "heron")
    assert (tmp_path / "config.toml").read_text() == OWN


@wine_lacks("symbolic links")
def test_edits_follow_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "dotfiles.toml").write_text('name = "otter"\n')
    (tmp_path / "config.toml").symlink_to("dotfiles.toml")
    write(tmp_path / "config.toml", "name", "heron")
    assert (tmp_path / "dotfiles.toml").read_text() == 'name = "heron"\n'


def test_every_setting_can_be_written_as_it_is_shown(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    for setting in show(path, environment={}).settings:
        write(path, setting.name, setting.value)
        assert setting.help
        assert setting.origin == "default"
    assert load_config(path, {}) == Config()
    assert {setting.origin for setting in show(path, environment={}).settings} == {"file"}


def test_environment_variables_override_the_file(tmp_path: Path) -> None:
    path, environment = tmp_path / "config.toml", {"P2PTRAIN_LIMITS_IN_USE_DUTY": "30%", "P2PTRAIN_NAME": "7"}
    write(path, "name", "otter")
    write(path, "limits.duty", "0.5")
    config = load_config(path, environment)
    assert (config.name, config.limits.duty, config.limits.in_use.duty) == ("7", 0.5, 0.3)
    shown = {one.name: one.origin for one in show(path, {"limits.duty": 0.1}, environment).settings}
    assert (shown["name"], shown["limits.duty"], shown["limits.disk"]) == ("environment", "flag", "default")
    with pytest.raises(ConfigError, match="P2PTRAIN_NETWORK_PORT cannot be `x`"):
        load_config(path, {"P2PTRAIN_NETWORK_PORT": "x"})
    assert len({variable(name) for name in settings()}) == len(settings())


def test_command_line_overrides_last_until_the_next_start(tmp_path: Path) -> None:
    path, applied = tmp_path / "config.toml", list[Config]()
    started = put(Config(), "limits.upload", "3MB/s", "a flag")
    live = LiveSettings(path, started, applied.append)
    assert "command-line" in live.set(SetCommand("limits.upload", "1MB/s")).message
    assert applied == []
    assert '"50%" from now' in live.set(SetCommand("limits.duty", "50%")).message
    assert "restart" in live.set(SetCommand("network.port", "4711")).message
    assert [(config.limits.upload, config.limits.duty) for config in applied] == [(3e6, 0.5)] * 2
    shown = {one.name: (one.value, one.origin) for one in live.show().settings}
    assert shown["limits.upload"] == ('"3MB/s"', "flag")
    path.write_text("limits = 7")
    with pytest.raises(ConfigError, match="invalid"):
        live.reload()
    path.write_text('name = "heron"')
    assert "network.port" in live.reload()
    assert get(applied[-1], "name") == "heron"


def test_commands_work_with_and_without_a_daemon(home: Home) -> None:
    home.found()
    assert home.call("config", "set", "name", "otter").code == 0
    assert home.call("config", "get", "name").out == "otter\n"
    assert home.call("config", "set", "name", "a" * 50).code == 2
    home.start_paused()
    assert home.now().name == "otter"
    assert 'name is "heron" from now on' in home.call("config", "set", "name", "heron").err
    assert home.call("config", "set", "name", "a" * 50).code == 2
    home.until(lambda status: status.name == "heron", "it keeps its name")
    listed = home.call("config", "list", "--origin", "--json").json["settings"]
    assert {"name": "name", "value": '"heron"', "origin": "file"}.items() <= listed[0].items()
    with pytest.raises(ControlError, match="no setting"):
        Client(home.control).set("nmae", "x")
    assert home.call("config", "check").code == 0
    assert str(home.home / "config.toml") in home.call("config", "path").out
    assert home.call("config", "unset", "name").code == 0
    assert "heron" not in (home.home / "config.toml").read_text()


@pytest.mark.parametrize(("name", "value"), [("training.data", r"D:\photos"), ("name", 'the "old" laptop')])
def test_a_value_that_is_entered_as_shown_stays_the_same(name: str, value: str) -> None:
    """The settings screen offers the shown value for editing."""
    assert parse(name, setting_value(Setting(name, in_toml(value), "file", "")), name) == value
