"""Settings are validated strictly, with helpful errors."""

import socket

import msgspec
import pytest
import tomlkit

from lab.daemon.helpers import Home
from p2ptrain.daemon.training.trainer import trainer_setup
from p2ptrain.home.config import Config, load_config, plain, read_config
from p2ptrain.home.swarms import Swarms, free_port
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.process.messages import HEAD_BYTES, decode_setup, frame


def write(home: Home, text: str | bytes) -> None:
    (home.home / "config.toml").write_bytes(text if isinstance(text, bytes) else text.encode())


@pytest.mark.parametrize(
    ("text", "terms"),
    [
        ('nmae = "a"', ["`nmae`", "did you mean `name`?"]),
        ("[network]\nprot = 1", ["`network.prot`", "did you mean `network.port`?"]),
        ("[training]\ndevise = 1", ["`training.devise`", "did you mean `training.device`?"]),
        ("[zebra]\na = 1", ["`zebra`", "name, credit, role, notify, limits, when, network, training, page"]),
        ('[network]\nport = "many"', ["`network.port`", "whole number"]),
        ("[network]\nport = 99999", ["`network.port`", "65535"]),
        ("[network]\nport = 22", ["invalid", "network.port", "1024"]),
        ("network = 3", ["`network`", "table"]),
        ('[network]\nlisten = "home"', ["invalid", "network.listen", "`home`"]),
        ("[limits]\nthreads = -1", ["invalid", "limits.threads"]),
        ("[limits]\nthreads = 1.5", ["invalid", "limits.threads"]),
        ('[training]\nprecision = "fp8"', ["invalid", "training.precision"]),
        ("[limits]\nduty = 0.0", ["invalid", "limits.duty", "1%"]),
        ("[limits.in_use]\nduyt = 0.5", ["`limits.in_use.duyt`", "did you mean `limits.in_use.duty`?"]),
        ("[limits]\ndisk = 20", ["invalid", '"20GB"', "limits.disk"]),
        ('[limits]\nupload = "fast"', ["invalid", "2MB/s", "limits.upload"]),
        ("[limits]\ngpu_temperature = 8", ["invalid", "limits.gpu_temperature", "40 to 110"]),
        ('[when]\nhours = ["7:00-7:00"]', ["invalid", "7:00-7:00", "when.hours"]),
        (f'name = "{41 * "a"}"', ["`name`", "at most 40 characters"]),
        ("name = ", ["is not valid TOML"]),
        ("[network", ["is not valid TOML"]),
        (b'name = "\xff"', ["is not valid TOML"]),
    ],
    ids=lambda value: repr(value)[:40] if not isinstance(value, list) else "",
)
@pytest.mark.parametrize("command", ["start", "invite"])
def test_an_invalid_setting_is_reported_with_its_file_and_name(
    text: str | bytes, terms: list[str], command: str, home: Home
) -> None:
    home.found(task="digits")
    write(home, text)
    outcome = home.call(command)
    assert outcome.code == 2
    assert str(home.home / "config.toml") in outcome.err
    for term in terms:
        assert term in outcome.err, outcome.err


def test_a_file_that_cannot_be_read_is_reported(home: Home) -> None:
    home.found(task="digits")
    (home.home / "config.toml").unlink()
    (home.home / "config.toml").mkdir()
    outcome = home.call("start")
    assert outcome.code == 2
    assert "config.toml cannot be read" in outcome.err


def test_no_file_means_the_defaults(home: Home) -> None:
    assert load_config(home.home / "nowhere.toml") == Config()


def test_training_settings_reach_the_trainer(home: Home) -> None:
    home.found(task="digits")
    folder = Swarms(home.home / "swarms").find(None)
    limits = '[limits]\nthreads = 3\nmemory = "1.5GB"\ngpu_memory = "8GiB"\nduty = "50%"\n'
    write(home, f'{limits}[training]\ncompile = true\nprecision = "bf16"\ndata = "sets"\n')
    config = load_config(home.home / "config.toml")
    setup = trainer_setup(folder.manifest(), config, folder)
    assert (setup.threads, setup.precision, setup.compile) == (3, "bf16", True)
    assert (setup.memory, setup.gpu_memory, setup.duty, setup.data) == (1_500_000_000, 2**33, 0.5, "sets")
    assert decode_setup(frame(setup)[HEAD_BYTES:]) == setup


def test_a_port_in_use_is_reported(home: Home) -> None:
    home.found(task="digits")
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        write(home, f'[network]\nlisten = "127.0.0.1"\nport = {port}\n')
        outcome = home.call("start")
    assert outcome.code == 1, "a service would not try again"
    assert f"{port} is in use" in outcome.err
    assert str(home.home / "config.toml") in outcome.err
    assert not home.control.exists()


def test_an_address_of_another_computer_is_reported(home: Home) -> None:
    home.found(task="digits")
    write(home, '[network]\nlisten = "192.0.2.1"\nlan = false\nmap_port = false\n')
    outcome = home.call("start")
    assert outcome.code == 1, "a service would not try again"
    assert "cannot listen on 192.0.2.1" in outcome.err


def test_swarm_ports_are_below_the_ephemeral_range() -> None:
    assert max(free_port() for _ in range(20)) < 32_768


@pytest.mark.parametrize("name", ["upload", "download", "relay"])
@pytest.mark.parametrize("value", ["-1", '"-1MB"', '"40kB"', "nan", "inf", "1e9", '"fast"'])
def test_invalid_rate_limits_are_rejected(name: str, value: str) -> None:
    with pytest.raises(ConfigError, match=rf"limits\.{name}"):
        read_config(f"[limits]\n{name} = {value}".encode(), "here")


def test_quantities_round_trip() -> None:
    text = """
        [limits]
        duty = 0.8
        upload = "2MB/s"
        download = "16Mbit"
        disk = "20GB"
        relay = 0
        [limits.in_use]
        upload = "500kB/s"
        [when]
        hours = ["mon-fri 23:00-07:00", "sat-sun"]
        idle = "10m"
    """
    config = read_config(text.encode(), "here")
    limits, when = config.limits, config.when
    assert (limits.duty, limits.upload, limits.download, limits.disk) == (0.8, 2e6, 2e6, 20_000_000_000)
    assert (limits.relay, limits.in_use.upload, when.idle) == (0, 5e5, 600)
    assert (str(limits.duty), str(limits.download), str(when.idle)) == ("80%", "2MB/s", "10m")
    assert read_config(tomlkit.dumps(plain(config)).encode(), "there") == config


def test_every_setting_has_a_description() -> None:
    def check(type_: type[msgspec.Struct], table: str) -> None:
        for field in msgspec.inspect.type_info(type_).fields:  # type: ignore[attr-defined]
            kind = field.type
            if isinstance(kind, msgspec.inspect.StructType):
                check(kind.cls, f"{table}{field.name}.")
            else:
                assert isinstance(kind, msgspec.inspect.Metadata), f"{table}{field.name}"
                assert kind.extra_json_schema
                assert kind.extra_json_schema["description"]

    check(Config, "")
