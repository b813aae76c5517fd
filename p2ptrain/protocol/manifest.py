"""What a swarm trains and how: the same for every member, signed by the swarm's root."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.messages import Natural, Number
from p2ptrain.protocol.validation import explain

DOMAIN = b"p2ptrain-manifest-v1\0"
Word = Annotated[str, Meta(min_length=1, max_length=100)]
Settings = dict[str, bool | int | float | str | None]
Formation = Literal["static", "dynamic", "stochastic", "hybrid"]
AUTO = "auto"

ATTACHED = "attached:"
"""Begins the task of a swarm whose members train in loops of their own."""

KEEP = 0.5
CLASSES = 2
"""Both are guesses."""


class Manifest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The signed description of what a swarm trains.

    task: name of a built-in or installed task, or `package.module:attribute`; code never travels.
    task_config, strategy_config, spread_config: differences from the defaults of the task, of the strategy
        and of how reports travel.
    seed: of the common start, of the split of the data and of everything else that must be equal.
    parts: the training data is cut into that many equal disjoint parts, one a member; 1: all for everyone.
    pool: so many examples are kept out of all training, for everyone to decide on; 0: each holds some out.
    skew: 0: parts are alike; else classes are divided by Dirichlet(skew), the smaller the more unevenly.
    balance: None: parts are alike; else this share of each is like the whole, and the rest from few classes.
    classes: that rest is from so many, or more if the parts together would leave a class out otherwise.
    uneven: 0: parts are equal; else their sizes are log-normal with this deviation.
    formation: what a part is made of in each round. `static`: the same for ever; `dynamic`: all data are
        divided anew; `stochastic`: every member draws on its own; `hybrid`: it keeps some and draws the rest.
    keep: the share that `hybrid` keeps.
    disjoint: whether `stochastic` and `hybrid` parts have nothing in common in a round, as the others.
    steps: optimiser steps that each member contributes; 0: until the loss stops improving.
    target_loss: the swarm stops when someone reaches it.
    codec: number format of weights on the wire; `auto`: few bits in training, f32 for results.
    format: says which defaults `task_config` differs from; 1 if the bytes have no such field.
    """

    name: Annotated[str, Meta(min_length=1, max_length=limits.NAME_CHARS_MAX)]
    task: Word
    task_version: Word = "1"
    task_config: Settings = {}
    strategy: Word = "gossip"
    strategy_config: Settings = {}
    spread_config: Settings = {}
    seed: Natural = 0
    parts: Annotated[int, Meta(ge=1, le=limits.PEERS_MAX)] = 1
    pool: Natural = 0
    skew: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    balance: Annotated[float, Meta(ge=0, le=1)] | None = None
    classes: Annotated[int, Meta(ge=1, le=1000)] = CLASSES
    uneven: Annotated[float, Meta(ge=0, le=10)] = 0.0
    formation: Formation = "static"
    keep: Annotated[float, Meta(ge=0, le=0.99)] = KEEP
    disjoint: bool = False
    steps: Natural = 0
    target_loss: Number | None = None
    codec: Annotated[str, Meta(pattern=r"^(auto|f32|bf16|int8)\Z")] = "f32"
    format: Literal[1, 2] = 2

    @property
    def by_columns(self) -> bool:
        """Whether parts are columns of the same rows: so it is where a strategy's `mode` is `vertical`."""
        return self.strategy_config.get("mode") == "vertical"

    @property
    def is_attached(self) -> bool:
        """Whether members train in loops of their own."""
        return self.task.startswith(ATTACHED)

    @property
    def reads_files(self) -> bool:
        """Whether members train on files that they name, by a schema made of the founder's."""
        return str(self.task_config.get("schema")).startswith("blob:")

    @property
    def has_own_data(self) -> bool:
        """Whether each member's data may differ from the others'."""
        if self.is_attached:
            return self.task_config.get("start") == "founder"
        return self.reads_files and self.task_config.get("data") != "same"

    @property
    def fine_tunes(self) -> bool:
        """Whether adapters or a head are trained on a frozen base."""
        settings = self.task_config
        if self.is_attached:
            return self.has_own_data and "frozen" in settings
        return self.reads_files and bool(settings.get("lora") or settings.get("freeze"))

    @property
    def has_alike_parts(self) -> bool:
        """Whether every peer's examples are of the same kinds."""
        return self.skew == 0 and self.balance in (None, 1.0)

    @property
    def has_common_measure(self) -> bool:
        """Whether a loss means the same wherever it was measured: else only who has all kinds could tell."""
        return (self.has_alike_parts or self.pool > 0) and not self.has_own_data

    @property
    def answers(self) -> Literal["one", "all"]:
        """Who knows the answers where parts are columns: a strategy's setting of that name says it."""
        return "all" if self.strategy_config.get("answers") == "all" else "one"

    def alone(self) -> "Manifest":
        """Return the same for who trains alone, to compare with: it has the answers."""
        if not self.by_columns:
            return self
        return msgspec.structs.replace(self, strategy_config={**self.strategy_config, "answers": "all"})

    def encode(self) -> bytes:
        """Return the bytes that the root signs."""
        return msgspec.msgpack.encode(self)

    def check(self) -> None:
        """Demand that the settings go together.

        Raises:
            ManifestError: two of them contradict each other.
        """
        if sum((self.skew > 0, self.balance is not None, self.uneven > 0)) > 1:
            raise ManifestError(
                "parts can differ by `skew`, by `balance` or by `uneven`, not by several of these",
                "choose one",
            )
        differs = self.skew or self.uneven or self.balance is not None
        if self.by_columns and (differs or self.pool or self.formation != "static"):
            raise ManifestError(
                "the data are divided by columns, so nothing can be said of how rows are divided",
                "leave out everything on parts but their number",
            )
        if self.by_columns and self.parts == 1:
            raise ManifestError(
                "the columns are to be divided, and it is not said among how many",
                "set `parts` to the number of members that you expect",
            )
        if self.classes != CLASSES and self.balance is None:
            raise ManifestError(
                "`classes` says nothing without `balance`", "set `balance`, 0 for these classes only"
            )
        if self.parts == 1 and (differs or self.formation != "static"):
            raise ManifestError(
                "there is one part with all of the data, which cannot differ or change",
                "set `parts` to the number of members that you expect",
            )
        if self.keep != KEEP and self.formation != "hybrid":
            raise ManifestError(
                f"{self.formation} parts keep nothing by choice", "leave out `keep`, or choose `hybrid`"
            )


def decode_manifest(data: bytes) -> Manifest:
    """Read a manifest.

    Raises:
        ManifestError: it is of another version, or damaged, or makes no sense.
    """
    try:
        manifest = msgspec.msgpack.decode(data, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ManifestError(
            f"the swarm's manifest cannot be read: {error}", "another version of p2ptrain made it; update"
        ) from None
    manifest.check()
    return (
        manifest if "format" in msgspec.msgpack.decode(data) else msgspec.structs.replace(manifest, format=1)
    )


def read_settings(type_: Any, settings: Settings, where: str) -> Any:
    """Build a strict settings Struct or dataclass from a manifest's differences.

    Raises:
        ManifestError: an unknown name or a value of the wrong type; names the nearest known one.
    """
    import difflib

    known = [field.name for field in msgspec.inspect.type_info(type_).fields]  # type: ignore[attr-defined]
    for name in settings:
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            meant = f"did you mean `{near[0]}`?" if near else f"known are: {', '.join(known) or 'none'}"
            raise ManifestError(f"{where} has no setting `{name}`", meant)
    try:
        return msgspec.convert(settings, type_)
    except msgspec.ValidationError as error:
        raise ManifestError(f"a setting of {where} is wrong: {explain(error)}") from None
