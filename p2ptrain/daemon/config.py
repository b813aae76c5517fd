"""The owner's settings read: all of them from the file and the environment, or one by its name.

The owner's settings: what there is to choose, strict, never shared with anyone.

Every setting says in its `Meta` what it is for; `p2ptrain config` and the settings screen show that.
"""

import difflib
import ipaddress
import os
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterator, Mapping
from functools import cache, reduce
from operator import getitem
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import FieldInfo

from p2ptrain.control.schedule import Hours
from p2ptrain.net.addresses import PORT_MIN, Address, is_dialable, is_peer_port, parse_address, plain_host
from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.validation import Duration, Rate, Share, Size, explain
from p2ptrain.strategy.pacing import PER_DAY
from p2ptrain.trainer.process.hardware import CHOICES, torch_names

RATE_MIN = Rate(limits.UPLOAD_MIN)
"""Below, transfers are given up as stalled, and weights are out of date when they arrive (guess)."""

DUTY_MIN = Share(0.01)
"""Below, nothing gets done; `p2ptrain pause` stops the work."""

TEMPERATURES = range(40, 111)
"""In °C: a computer at work is never below, and none lives above (guess)."""

BACKSLASH = r"put a Windows path into single quotes: 'D:\photos'"

Threads = Annotated[int, Meta(ge=0, le=1024)]


class Network(Struct, frozen=True, forbid_unknown_fields=True):
    """How this node is reached."""

    listen: Annotated[str, Meta(description="IP address of this computer to listen on; empty: all")] = ""
    port: Annotated[
        int, Meta(ge=0, le=65535, description="TCP port; 0: a free one, chosen once and kept for each swarm")
    ] = 0
    address: Annotated[
        str,
        Meta(
            description="IP address that others dial, with or without `:port`, where this computer cannot "
            "know it: rented ones often have a private one, and pass on what comes for a public one"
        ),
    ] = ""
    lan: Annotated[
        bool,
        Meta(description="find members on the local network, and be found; only members can read that"),
    ] = True
    map_port: Annotated[
        bool, Meta(description="ask the home's router to open the port (PCP, NAT-PMP, UPnP)")
    ] = True
    relay: Annotated[
        bool, Meta(description="pass on, unread, what members say who cannot reach each other")
    ] = True


class Training(Struct, frozen=True, forbid_unknown_fields=True):
    """How the trainer computes; what it computes is the manifest's affair."""

    device: Annotated[
        str,
        Meta(description="`auto`, `cpu`, `cuda:0`, `mps`; GPUs together: `cuda:0,cuda:1`, `cuda:all`"),
    ] = "auto"
    precision: Annotated[
        Literal["auto", "f32", "tf32", "bf16"],
        Meta(description="of products and activations; weights are float32; `auto`: what is fastest here"),
    ] = "auto"
    compile: Annotated[
        bool, Meta(description="have torch compile the net: takes minutes and a C++ compiler")
    ] = False
    data: Annotated[
        str,
        Meta(description="folders of data sets, separated as in PATH; empty: as P2PTRAIN_DATA says"),
    ] = ""


class InUse(Struct, frozen=True, forbid_unknown_fields=True):
    """What may be taken while somebody sits at this computer; never more than otherwise."""

    duty: Annotated[
        Share, Meta(description="share of the time that the device works while somebody sits here")
    ] = Share(0.5)
    threads: Annotated[Threads, Meta(description="CPU threads meanwhile; 0: as otherwise")] = 0
    upload: Annotated[Rate, Meta(description="weights that leave meanwhile; 0: as otherwise")] = Rate(0)
    download: Annotated[Rate, Meta(description="weights that enter meanwhile; 0: as otherwise")] = Rate(0)


class Limits(Struct, frozen=True, forbid_unknown_fields=True):
    """What may be taken of this computer."""

    duty: Annotated[
        Share, Meta(description="share of the time that the device works; 50%: it rests as long as it works")
    ] = Share(1)
    threads: Annotated[Threads, Meta(description="CPU threads; 0: as many as make the net faster")] = 0
    memory: Annotated[
        Size, Meta(description="memory of a trainer on the CPU; batches are cut to fit; 0: no bound")
    ] = Size(0)
    gpu_memory: Annotated[Size, Meta(description="memory of each GPU; 0: all that is free")] = Size(0)
    gpu_temperature: Annotated[
        int, Meta(description="°C; a GPU that gets hotter works less, at last not at all; 0: no bound")
    ] = 85
    cpu_temperature: Annotated[
        int, Meta(description="°C; the same for the CPU, when that trains; 0: no bound")
    ] = 0
    disk: Annotated[Size, Meta(description="everything that p2ptrain keeps; 0: no bound")] = Size(0)
    upload: Annotated[Rate, Meta(description="weights that leave, all together; 0: no bound")] = Rate(0)
    download: Annotated[Rate, Meta(description="weights that enter, all together; 0: no bound")] = Rate(0)
    per_day: Annotated[Size, Meta(description="traffic a day, both ways together; 0: no bound")] = Size(0)
    budget: Annotated[
        Size,
        Meta(description="weights sent a day; exchanges get rarer to fit, training goes on; 0: no bound"),
    ] = Size(PER_DAY)
    relay: Annotated[
        Rate, Meta(description="what is passed on between others; it comes in and goes out; 0: no bound")
    ] = Rate(1_250_000)
    relay_per_day: Annotated[Size, Meta(description="the same, in a day; 0: no bound")] = Size(10**10)
    in_use: InUse = InUse()


class When(Struct, frozen=True, forbid_unknown_fields=True):
    """When the trainer may work. All conditions must hold; what this computer cannot tell stops nothing."""

    hours: Annotated[
        tuple[Hours, ...],
        Meta(description='local time, as "23:00-07:00", "sat-sun" or "mon-fri 18:00-23:00"; none: always'),
    ] = ()
    idle: Annotated[
        Duration, Meta(description="only when nobody has used the computer for so long; 0s: always")
    ] = Duration(0)
    on_battery: Annotated[bool, Meta(description="also on battery")] = False
    on_metered: Annotated[bool, Meta(description="also on a network that is paid for by the byte")] = False
    gpu_shared: Annotated[bool, Meta(description="also while another program works on the GPU")] = False
    not_while: Annotated[
        tuple[str, ...],
        Meta(description='not while one of these programs runs, such as "blender" or "game.exe"'),
    ] = ()
    keep_awake: Annotated[
        bool, Meta(description="keep this computer from falling asleep while it trains on mains")
    ] = False


class Config(Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that this owner may set."""

    name: Annotated[
        str,
        Meta(max_length=limits.NAME_CHARS_MAX, description="what others see; empty: made from the identity"),
    ] = ""
    limits: Limits = Limits()
    when: When = When()
    network: Network = Network()
    training: Training = Training()


def for_others(config: Config) -> Config:
    """Keep what bounds the line, for a daemon without a trainer of its own."""
    when = When(on_battery=True, gpu_shared=True, on_metered=config.when.on_metered)
    return msgspec.structs.replace(config, when=when)


def check_network(network: Network) -> None:
    """Demand what types cannot say.

    Raises:
        ValueError: names the setting.
    """
    if network.listen and not _is_address(network.listen):
        raise ValueError(f"network.listen: `{network.listen}` is no IP address")
    if network.address and named_address(network.address, PORT_MIN) is None:
        raise ValueError(f"network.address: `{network.address}` is no IP address that can be dialled")
    if network.port and not is_peer_port(network.port):
        raise ValueError(f"network.port: nobody dials a port below {PORT_MIN}, except 80 and 443")


def checked_training(training: Training) -> Training:
    """Return it with the device as torch calls it.

    Raises:
        ValueError: names the setting.
    """
    if any(sign < " " for sign in training.data):
        raise ValueError(
            f"training.data: {training.data!r} holds a line break, a tab or the like; {BACKSLASH}"
        )
    try:
        return msgspec.structs.replace(training, device=torch_names(training.device))
    except ValueError as error:
        raise ValueError(f"training.device: {error}; {CHOICES}") from None


def named_address(text: str, port: int) -> Address | None:
    """Read an IP address with or without a port; None: it is none that a peer could have."""
    try:
        found = parse_address(text)
    except ValueError:
        try:
            found = Address(plain_host(text), port)
        except ValueError:
            return None
    return found if is_dialable(found, loopback=True) else None


def check_limits(given: Limits) -> None:
    """Demand what types cannot say.

    Raises:
        ValueError: names the setting.
    """
    for table, caps in (("limits", given), ("limits.in_use", given.in_use)):
        if caps.duty < DUTY_MIN:
            raise ValueError(f"{table}.duty: at least {DUTY_MIN}; `p2ptrain pause` stops the work")
        for name in ("upload", "download", *(["relay"] if caps is given else [])):
            if 0 < getattr(caps, name) < RATE_MIN:
                raise ValueError(f"{table}.{name}: weights need at least {RATE_MIN}; 0 is no bound")
    for name in ("gpu_temperature", "cpu_temperature"):
        degrees = getattr(given, name)
        if degrees and degrees not in TEMPERATURES:
            lowest, highest = TEMPERATURES[0], TEMPERATURES[-1]
            raise ValueError(f"limits.{name}: {lowest} to {highest} °C; 0 is no bound")


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def load_config(path: Path, environment: Mapping[str, str] = os.environ) -> Config:
    """Read the settings; without a file, and without variables such as P2PTRAIN_LIMITS_UPLOAD, the defaults.

    Raises:
        ConfigError: names the place, the setting and the nearest known one.
    """
    config = read_config(read_file(path), str(path))
    given = {name: environment[variable(name)] for name in settings() if variable(name) in environment}
    for name, text in given.items():
        config = put(config, name, parse(name, text, variable(name)), variable(name))
    return config


def read_file(path: Path) -> bytes:
    """Return the content of the owner's file, nothing if there is none.

    Raises:
        ConfigError: it cannot be read.
    """
    try:
        data = path.read_bytes().removeprefix(BOM_UTF8)  # PowerShell begins files with it, or writes UTF-16
        is_wide = data.startswith((BOM_UTF16_LE, BOM_UTF16_BE))
        return data.decode("utf-16", "replace").encode() if is_wide else data
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None


def read_config(data: bytes, place: str) -> Config:
    """Read settings that are, or would be, the content of a file.

    Raises:
        ConfigError: names the place, the setting and the nearest known one.
    """
    try:
        tree = msgspec.toml.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{place} is not valid TOML: {error}", _usual_slip(data, error)) from None
    _check_names(tree, Config, place, "")
    return _read_tree(tree, f"a setting in {place}")


def _usual_slip(data: bytes, error: Exception) -> str:
    if isinstance(error, UnicodeDecodeError):
        return "save it as UTF-8"
    if any(quote.encode() in data for quote in "“”„"):
        return 'use straight quotes, ", not those of a word processor'
    return BACKSLASH if b"\\" in data else 'put texts and amounts into quotes: upload = "2MB/s"'


def _read_tree(tree: dict[str, Any], what: str) -> Config:
    try:
        config = msgspec.convert(tree, Config, dec_hook=_read_value)
        check_network(config.network)
        check_limits(config.limits)
        config = msgspec.structs.replace(config, training=checked_training(config.training))
    except ValueError as error:  # of msgspec too
        raise ConfigError(f"{what} is wrong: {explain(error).removeprefix(f'{what}: ')}") from None
    return config


@cache
def settings() -> dict[str, FieldInfo]:
    """Return all settings by their whole names, `limits.upload`."""

    def look(type_: type[Struct], table: str) -> Iterator[tuple[str, FieldInfo]]:
        for field in msgspec.structs.fields(type_):
            if isinstance(field.type, type) and issubclass(field.type, Struct):
                yield from look(field.type, f"{table}{field.name}.")
            else:
                yield table + field.name, field

    return dict(look(Config, ""))


def variable(name: str) -> str:
    """Return the environment variable that stands for a setting: P2PTRAIN_LIMITS_UPLOAD."""
    return f"P2PTRAIN_{name.replace('.', '_').upper()}"


def find(name: str) -> FieldInfo:
    """Return a setting.

    Raises:
        ConfigError: there is none of that name.
    """
    if name in settings():
        return settings()[name]
    near = difflib.get_close_matches(name, settings(), n=1)
    hint = f"did you mean `{near[0]}`?" if near else "`p2ptrain config list` shows all"
    raise ConfigError(f"there is no setting `{name}`", hint)


def parse(name: str, text: str, place: str) -> Any:
    """Return a value as `read_config` reads it, from what people type: quotes may be left out, brackets too.

    Raises:
        ConfigError: there is no such setting, or it cannot have that value; `place` says it.
    """
    field, value = find(name), cast("Any", text.strip())
    try:
        text.encode()  # a name from an old disk may not be Unicode
        if (
            name == "training.data" and "\\\\" not in value[2:]
        ):  # as Windows copies a path, not as TOML has it
            value = value.strip("\"'")
        if value[:1] in ("[", '"', "'"):
            value = msgspec.toml.decode(f"value = {value}")["value"]
        elif isinstance(field.default, tuple):
            value = [one.strip() for one in value.split(",") if one.strip()]
        return plain(msgspec.convert(value, field.type, strict=False, dec_hook=_read_value))
    except ValueError as error:  # of msgspec too
        raise ConfigError(f"{place} cannot be `{text}`: {explain(error)}") from None


def put(config: Config, name: str, value: Any, place: str) -> Config:
    """Return the settings with another value of one, as `parse` returns it.

    Raises:
        ConfigError: it cannot be that; `place` says it.
    """
    tree = plain(config)
    *tables, last = name.split(".")
    reduce(getitem, tables, tree)[last] = value
    return _read_tree(tree, place)


def get(config: Config, name: str) -> Any:
    """Return the value of a setting by its whole name."""
    return reduce(getattr, name.split("."), config)


def plain(value: Any) -> Any:
    """Return settings, or one of them, as `read_config` reads them: texts, numbers, lists and tables."""
    return msgspec.to_builtins(value, enc_hook=str)


def _read_value(type_: type[Any], value: Any) -> Any:
    """Read a quantity; a bare number says nothing without its unit, unless it is 0 or a share."""
    if isinstance(value, str):
        return type_.read(value)
    if isinstance(value, int | float) and (value == 0 or type_ is Share):
        return type_.read(str(value))
    raise ValueError(f'write `{value}` as text with its unit, as "{type_.example}"')


def _check_names(tree: dict[str, Any], type_: type[Struct], place: str, table: str) -> None:
    known = {field.name: field.type for field in msgspec.structs.fields(type_)}
    for name, value in tree.items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean `{table}{near[0]}`?" if near else f"known here: {', '.join(known)}"
            raise ConfigError(f"{place} has a setting `{table}{name}` that does not exist", hint)
        inner = known[name]
        if isinstance(value, dict) and isinstance(inner, type) and issubclass(inner, Struct):
            _check_names(value, inner, place, f"{table}{name}.")
