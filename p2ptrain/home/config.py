"""The user's settings: their schema, and how they are read from the file and the environment.

Settings are validated strictly and never shared. `p2ptrain config` and the settings screen show the
description in each setting's `Meta`.
"""

import difflib
import ipaddress
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache, reduce
from operator import getitem
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import FieldInfo, replace

from p2ptrain.control.schedule import Hours
from p2ptrain.coordination.budget import PER_DAY
from p2ptrain.data.storage.cache import CAP_BYTES
from p2ptrain.net.addresses import (
    PORT_MIN,
    Address,
    address_or_none,
    ip_version,
    is_dialable,
    is_peer_port,
    plain_host,
)
from p2ptrain.protocol.errors import ConfigError, reading
from p2ptrain.protocol.limits import NAME_CHARS_MAX, UPLOAD_MIN
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.validation import Duration, Rate, Share, Size, explain
from p2ptrain.system import portable
from p2ptrain.trainer.process.hardware import CHOICES, torch_names

RATE_MIN = Rate(UPLOAD_MIN)
"""Slower transfers are abandoned as stalled, and their weights are stale on arrival (guess)."""

DUTY_MIN = Share(0.01)
"""A lower duty cycle makes no progress; use `p2ptrain pause` instead."""

TEMPERATURES = range(40, 111)
"""Plausible temperatures of a working computer, in °C (guess)."""

_TRUTHS = {"true": True, "1": True, "false": False, "0": False}

BACKSLASH_HINT = r"put a Windows path in single quotes: 'D:\photos'"

Threads = Annotated[int, Meta(ge=0, le=1024)]


class NetworkSettings(Struct, frozen=True, forbid_unknown_fields=True):
    """How this node is reached."""

    listen: Annotated[str, Meta(description="local IP address to listen on; empty: all")] = ""
    port: Annotated[
        int, Meta(ge=0, le=65535, description="TCP port; 0: pick a free one for each swarm and keep it")
    ] = 0
    address: Annotated[
        str,
        Meta(
            description="IP address for peers to connect to, with optional `:port`; set it if this computer "
            "cannot see its public address, as on many rented servers"
        ),
    ] = ""
    lan: Annotated[
        bool,
        Meta(description="discover members on the local network; only members can read the announcements"),
    ] = True
    map_port: Annotated[bool, Meta(description="ask your router to open the port (PCP, NAT-PMP, UPnP)")] = (
        True
    )
    relay: Annotated[
        bool, Meta(description="relay encrypted traffic for members that cannot reach each other")
    ] = True

    @property
    def is_loopback(self) -> bool:
        return bool(self.listen) and ipaddress.ip_address(self.listen).is_loopback


class TrainingSettings(Struct, frozen=True, forbid_unknown_fields=True):
    """How the trainer computes. The swarm's manifest decides what it computes."""

    device: Annotated[
        str,
        Meta(description="`auto`, `cpu`, `cuda:0`, `mps`; several GPUs: `cuda:0,cuda:1`, `cuda:all`"),
    ] = "auto"
    precision: Annotated[
        Literal["auto", "f32", "tf32", "bf16", "fp16"],
        Meta(description="precision of matrix products and activations, not weights; `auto`: the fastest"),
    ] = "auto"
    compile: Annotated[
        bool | Literal["auto"],
        Meta(description="compile the model with a C++ compiler; `auto`: a language model, if it pays"),
    ] = "auto"
    data: Annotated[
        str,
        Meta(description="data set folders, separated as in PATH; empty: use P2PTRAIN_DATA"),
    ] = ""


class InUseLimits(Struct, frozen=True, forbid_unknown_fields=True):
    """Limits while you are using this computer. They can only lower the general limits."""

    duty: Annotated[Share, Meta(description="share of time spent training while you use this computer")] = (
        Share(0.5)
    )
    threads: Annotated[Threads, Meta(description="CPU threads while in use; 0: no extra limit")] = 0
    upload: Annotated[Rate, Meta(description="upload rate while in use; 0: no extra limit")] = Rate(0)
    download: Annotated[Rate, Meta(description="download rate while in use; 0: no extra limit")] = Rate(0)


class LimitSettings(Struct, frozen=True, forbid_unknown_fields=True):
    """How much of this computer p2ptrain may use."""

    duty: Annotated[Share, Meta(description="share of time spent training; 50%: idle half of the time")] = (
        Share(1)
    )
    threads: Annotated[Threads, Meta(description="CPU threads; 0: as many as speed up training")] = 0
    memory: Annotated[
        Size, Meta(description="memory for training on the CPU; batches are split to fit; 0: no limit")
    ] = Size(0)
    gpu_memory: Annotated[Size, Meta(description="memory per GPU; 0: all but 1 GB of what is free")] = Size(0)
    gpu_temperature: Annotated[
        int, Meta(description="GPU temperature in °C above which training slows, then pauses; 0: no limit")
    ] = 85
    cpu_temperature: Annotated[
        int, Meta(description="the same for the CPU, when training on it; 0: no limit")
    ] = 0
    disk: Annotated[Size, Meta(description="total disk space; 0: no limit")] = Size(0)
    upload: Annotated[Rate, Meta(description="total upload rate for weights; 0: no limit")] = Rate(0)
    download: Annotated[Rate, Meta(description="total download rate for weights; 0: no limit")] = Rate(0)
    per_day: Annotated[Size, Meta(description="daily traffic, upload plus download; 0: no limit")] = Size(0)
    budget: Annotated[
        Size,
        Meta(description="upload per day; exchanges slow down to fit it, or `diloco` rests; 0: no limit"),
    ] = Size(PER_DAY)
    relay: Annotated[
        Rate, Meta(description="rate of relayed traffic, which is both received and sent; 0: no limit")
    ] = Rate(1_250_000)
    relay_per_day: Annotated[Size, Meta(description="relayed traffic per day; 0: no limit")] = Size(10**10)
    in_use: InUseLimits = InUseLimits()
    data: Annotated[
        Size, Meta(description="disk space for the swarm's training data, if it brings any; 0: no limit")
    ] = Size(CAP_BYTES)
    per_month: Annotated[
        Size, Meta(description="traffic in a calendar month, upload plus download; 0: no limit")
    ] = Size(0)


class Conditions(Struct, frozen=True, forbid_unknown_fields=True):
    """When training is allowed. All conditions must hold; those that cannot be checked are ignored."""

    hours: Annotated[
        tuple[Hours, ...],
        Meta(description='local time, e.g. "23:00-07:00", "sat-sun" or "mon-fri 18:00-23:00"; empty: always'),
    ] = ()
    idle: Annotated[
        Duration, Meta(description="train only after the computer has been idle this long; 0s: always")
    ] = Duration(0)
    on_battery: Annotated[bool, Meta(description="also train on battery power")] = False
    on_metered: Annotated[bool, Meta(description="also train on a metered network")] = False
    gpu_shared: Annotated[bool, Meta(description="also train while another program uses the GPU")] = False
    not_while: Annotated[
        tuple[str, ...],
        Meta(description='pause while one of these programs runs, such as "blender" or "game.exe"'),
    ] = ()
    keep_awake: Annotated[
        bool | Literal["auto"],
        Meta(description="stay awake while training on mains power; `auto`: in a planned run"),
    ] = "auto"


class PageSettings(Struct, frozen=True, forbid_unknown_fields=True):
    """The swarm's public web page."""

    serve: Annotated[bool, Meta(description="serve the swarm's page to anyone, over plain HTTP")] = False
    listen: Annotated[str, Meta(description="local IP address of the page; empty: as `network.listen`")] = ""
    port: Annotated[int, Meta(ge=1, le=65535, description="TCP port of the page")] = 8080
    own_samples: Annotated[
        bool, Meta(description="let public pages show samples from your own files or code, such as photos")
    ] = False


class _PrivacySettings(Struct, frozen=True, forbid_unknown_fields=True):
    """What is replaced in your own texts and chats before a model learns from them."""

    replace: Annotated[
        bool, Meta(description="replace personal details, such as phone numbers, in your own texts")
    ] = True
    words: Annotated[
        tuple[Annotated[str, Meta(min_length=2, max_length=200)], ...],
        Meta(max_length=1000, description='also replace these in any letter case, such as "Mill Road"'),
    ] = ()


class Config(Struct, frozen=True, forbid_unknown_fields=True):
    """All of the user's settings."""

    name: Annotated[
        str,
        Meta(max_length=NAME_CHARS_MAX, description="the name peers see; empty: a generated nickname"),
    ] = ""
    credit: Annotated[
        bool, Meta(description="collect credit for your work; false also hides you on the swarm's pages")
    ] = True
    role: Annotated[
        Literal["auto", "trainer", "evaluator", "keeper"],
        Meta(description="how this computer helps; `auto` chooses by speed and memory"),
    ] = "auto"
    notify: Annotated[
        bool, Meta(description="show milestones and a summary on your return as desktop notifications")
    ] = False
    limits: LimitSettings = LimitSettings()
    when: Conditions = Conditions()
    network: NetworkSettings = NetworkSettings()
    training: TrainingSettings = TrainingSettings()
    page: PageSettings = PageSettings()
    privacy: _PrivacySettings = _PrivacySettings()


def without_training_rules(config: Config) -> Config:
    """Drop the conditions that do not concern the network, for a daemon that starts no trainer."""
    when = Conditions(on_battery=True, gpu_shared=True, on_metered=config.when.on_metered)
    return replace(config, when=when)


def checked(config: Config) -> Config:
    """Return the settings with torch's device names, or raise a ValueError that names an invalid one."""
    _check_addresses(config.network, config.page)
    _check_limits(config.limits)
    return replace(config, training=_checked_training(config.training))


def _check_addresses(network: NetworkSettings, page: PageSettings) -> None:
    if network.listen and not ip_version(network.listen):
        raise ValueError(f"network.listen: `{network.listen}` is not an IP address")
    if network.address and named_address(network.address, PORT_MIN) is None:
        raise ValueError(f"network.address: `{network.address}` is not an IP address that peers can dial")
    if network.port and not is_peer_port(network.port):
        raise ValueError(f"network.port: peers do not dial ports below {PORT_MIN}, except 80 and 443")
    if page.listen and not ip_version(page.listen):
        raise ValueError(f"page.listen: `{page.listen}` is not an IP address")


def _checked_training(training: TrainingSettings) -> TrainingSettings:
    if any(char < " " for char in training.data):
        raise ValueError(f"training.data: {training.data!r} contains a control character; {BACKSLASH_HINT}")
    try:
        return replace(training, device=torch_names(training.device))
    except ValueError as error:
        raise ValueError(f"training.device: {error}; {CHOICES}") from None


def stays_awake(config: Config, manifest: Manifest) -> bool:
    if config.when.keep_awake == "auto":
        return manifest.plan is not None or bool(manifest.tokens or manifest.steps)
    return config.when.keep_awake


def named_address(text: str, port: int) -> Address | None:
    """Parse an IP address with an optional port. Return None if no peer could have that address."""
    try:
        found = address_or_none(text) or Address(plain_host(text), port)
    except ValueError:
        return None
    return found if is_dialable(found, loopback=True) else None


def _check_limits(given: LimitSettings) -> None:
    for table, caps in (("limits", given), ("limits.in_use", given.in_use)):
        if caps.duty < DUTY_MIN:
            raise ValueError(f"{table}.duty: must be at least {DUTY_MIN}; to stop, use `p2ptrain pause`")
        for name in ("upload", "download", *(["relay"] if caps is given else [])):
            if 0 < getattr(caps, name) < RATE_MIN:
                raise ValueError(f"{table}.{name}: weights need at least {RATE_MIN}; 0 means no limit")
    for name in ("gpu_temperature", "cpu_temperature"):
        degrees = getattr(given, name)
        if degrees and degrees not in TEMPERATURES:
            lowest, highest = TEMPERATURES[0], TEMPERATURES[-1]
            raise ValueError(f"limits.{name}: must be {lowest} to {highest} °C; 0 means no limit")


def load_config(path: Path, environment: Mapping[str, str] = os.environ) -> Config:
    """Load the settings: the defaults, overridden by the file and then by environment variables.

    Raises:
        ConfigError: a setting is invalid. The error names it, its source and the closest known name.
    """
    config = read_config(read_file(path), str(path))
    given = {name: environment[variable(name)] for name in settings() if variable(name) in environment}
    for name, text in given.items():
        config = put(config, name, parse(name, text, variable(name)), variable(name))
    return config


def read_file(path: Path) -> bytes:
    """Return the file as UTF-8 (empty if it is missing), or raise ConfigError."""
    with reading(path), suppress(FileNotFoundError):
        data = portable.retry_while_locked(path.read_bytes)
        return data if data.isascii() else _as_utf8(data)
    return b""


def _as_utf8(data: bytes) -> bytes:
    """PowerShell writes a byte order mark, or UTF-16. What is not Unicode is left for the parser to name."""
    import chardet

    found = chardet.detect(
        data, include_encodings=("utf-8", "utf-8-sig", "utf-16"), no_match_encoding="utf-8"
    )
    with suppress(UnicodeDecodeError):
        return data.decode(found["encoding"] or "utf-8").encode()
    return data


def read_config(data: bytes, source: str) -> Config:
    """Parse TOML settings, or raise a ConfigError that names `source` and the invalid setting."""
    try:
        tree = _decoded(data)
    except ValueError as error:  # includes msgspec's errors, and a number with thousands of digits
        raise ConfigError(f"{source} is not valid TOML: {error}", _toml_hint(data, error)) from None
    _check_names(tree, Config, source, "")
    return _read_tree(tree, f"a setting in {source}")


def _decoded(toml: bytes | str) -> Any:
    try:
        return msgspec.toml.decode(toml)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def _toml_hint(data: bytes, error: Exception) -> str:
    if isinstance(error, UnicodeDecodeError):
        return "save it as UTF-8"
    if any(quote.encode() in data for quote in "“”„"):
        return 'use straight quotes ("), not curly ones'
    return BACKSLASH_HINT if b"\\" in data else 'put text and quantities in quotes: upload = "2MB/s"'


def _read_tree(tree: dict[str, Any], what: str) -> Config:
    try:
        return checked(msgspec.convert(tree, Config, dec_hook=_read_value))
    except ValueError as error:  # includes msgspec's errors
        raise ConfigError(f"{what} is invalid: {explain(error).removeprefix(f'{what}: ')}") from None


@cache
def settings() -> dict[str, FieldInfo]:
    """Return all settings by their full names, such as `limits.upload`."""

    def walk(type_: type[Struct], table: str) -> Iterator[tuple[str, FieldInfo]]:
        for field in msgspec.structs.fields(type_):
            if isinstance(field.type, type) and issubclass(field.type, Struct):
                yield from walk(field.type, f"{table}{field.name}.")
            else:
                yield table + field.name, field

    return dict(walk(Config, ""))


def variable(name: str) -> str:
    """Return a setting's environment variable, such as P2PTRAIN_LIMITS_UPLOAD."""
    return f"P2PTRAIN_{name.replace('.', '_').upper()}"


def find(name: str) -> FieldInfo:
    """Return the named setting, or raise ConfigError."""
    if name in settings():
        return settings()[name]
    near = difflib.get_close_matches(name, settings(), n=1)
    hint = f"did you mean `{near[0]}`?" if near else "`p2ptrain config list` lists them all"
    raise ConfigError(f"there is no setting `{name}`", hint)


def parse(name: str, text: str, source: str) -> Any:
    """Convert user input to a TOML value. Quotes and brackets are optional.

    Raises:
        ConfigError: the setting is unknown or the value is invalid.
    """
    field, value = find(name), cast("Any", text.strip())
    try:
        text.encode()  # a name from an old disk may not be Unicode
        if name == "training.data" and "\\\\" not in value[2:]:  # a pasted Windows path, not TOML-escaped
            value = value.strip("\"'")
        if value[:1] in ("[", '"', "'"):
            value = _decoded(f"value = {value}")["value"]
        elif field.default == "auto" and value.lower() in _TRUTHS and name != "training.device":
            value = _TRUTHS[value.lower()]  # msgspec converts no text where text is allowed too
        elif isinstance(field.default, tuple):
            value = [one.strip() for one in value.split(",") if one.strip()]
        return plain(msgspec.convert(value, field.type, strict=False, dec_hook=_read_value))
    except ValueError as error:  # includes msgspec's errors
        raise ConfigError(f"{source} cannot be `{text}`: {explain(error)}") from None


def put(config: Config, name: str, value: Any, source: str) -> Config:
    """Return a copy with one setting replaced by a value from `parse`, or raise ConfigError."""
    tree = plain(config)
    *tables, last = name.split(".")
    reduce(getitem, tables, tree)[last] = value
    return _read_tree(tree, source)


def get(config: Config, name: str) -> Any:
    """Return the value of a setting by its full name."""
    return reduce(getattr, name.split("."), config)


def plain(value: Any) -> Any:
    """Convert settings, or one value, to TOML types."""
    return msgspec.to_builtins(value, enc_hook=str)


def _read_value(type_: type[Any], value: Any) -> Any:
    """Parse a quantity. A number needs a unit unless it is 0 or a share."""
    if isinstance(value, str):
        return type_.read(value)
    if isinstance(value, int | float) and (value == 0 or type_ is Share):
        return type_.read(str(value))
    raise ValueError(f'write `{value}` in quotes with a unit, such as "{type_.example}"')


def _check_names(tree: dict[str, Any], type_: type[Struct], source: str, table: str) -> None:
    known = {field.name: field.type for field in msgspec.structs.fields(type_)}
    for name, value in tree.items():
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean `{table}{near[0]}`?" if near else f"known settings: {', '.join(known)}"
            raise ConfigError(f"{source} has an unknown setting `{table}{name}`", hint)
        inner = known[name]
        if isinstance(value, dict) and isinstance(inner, type) and issubclass(inner, Struct):
            _check_names(value, inner, source, f"{table}{name}.")
