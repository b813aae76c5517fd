"""The manifest defines what a swarm trains and how. The swarm's root key signs it for all members."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta, Struct

from p2ptrain.protocol import limits
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.experiment import Experiment
from p2ptrain.protocol.messages import Natural, Number
from p2ptrain.protocol.schedule import Corners
from p2ptrain.protocol.traits import Summaries, Traits
from p2ptrain.protocol.validation import explain
from p2ptrain.protocol.version import PROTOCOL

DOMAIN = b"p2ptrain-manifest-v1\0"
Word = Annotated[str, Meta(min_length=1, max_length=100)]
Settings = dict[str, bool | int | float | str | None]
Formation = Literal["static", "dynamic", "stochastic", "hybrid"]
AUTO = "auto"

SHARED = "shared"
"""The task setting `data` of a swarm that has data of its own."""

ATTACHED = "attached:"
"""The task prefix for a swarm whose members run their own training loops."""

KEEP = 0.5
CLASSES = 2
"""Defaults of `Manifest.keep` and `Manifest.classes` (guess)."""


class Dates(Struct, frozen=True):
    """The dates of a run that was planned from people and days. More people then train more tokens.

    begins, ends: Unix times. The end is that of the last day's hours.
    tokens: the goal that those days give. If the founder sets another without a date, they no longer count.
    tokens_max: the most that the text bears.
    """

    begins: Natural
    ends: Natural
    tokens: Natural
    tokens_max: Natural


class Plan(Struct, frozen=True, kw_only=True):
    """What the founder expects of a run. Those who join are shown what follows from it.

    parameters: the number of values that members exchange.
    device, step_s: the founder's hardware, and the time of one step there.
    exchange_s, exchange_steps: a member's exchanges are this far apart in time, which spares its uplink, and
        in steps, which spares its trainer. With 0, each member chooses.
    step_bytes: the swarm's data that one step uses up.
    people, hours: the members that it counts on, and each one's hours a day; 0 if the founder did not say.
    apart: the hours between the first and the last member's start on a day; 0 if the founder did not say.
    cycle_steps: under `diloco`, the steps of all members together in a cycle; with 0, the uplink decides.
    token_bytes: the text in a token; 0 if it was not measured.
    critical_tokens: the batch beyond which more examples help little; 0 if it is not known.
    micro_batch, gpu_bytes: the examples that the planned GPU takes at once, and its memory for them; or 0.
    gpu_bytes_min: the least GPU memory with which a member can train, if more slowly; 0 if it is not known.
    days: that a group with its own files may take; otherwise 0.
    result: where a language model can be run, in words.
    steps, examples: if the plan has chosen each member's steps, those for the founder's examples; or else 0.
    dates: None if the founder gave the goal, or if members bring their own files.
    """

    parameters: Annotated[int, Meta(ge=0, le=limits.BLOB_BYTES_MAX)]
    device: Annotated[str, Meta(max_length=100)]
    step_s: Annotated[float, Meta(ge=1e-6, le=1e6)]
    exchange_s: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    exchange_steps: Annotated[int, Meta(ge=0, le=10**6)] = 0
    step_bytes: Annotated[float, Meta(ge=0, le=1e12)] = 0.0
    people: Annotated[int, Meta(ge=0, le=limits.PEERS_MAX)] = 0
    hours: Annotated[float, Meta(ge=0, le=24)] = 0.0
    apart: Annotated[float, Meta(ge=0, le=24)] = 0.0
    cycle_steps: Annotated[float, Meta(ge=0, le=1e18)] = 0.0
    token_bytes: Annotated[float, Meta(ge=0, le=1e3)] = 0.0
    critical_tokens: Natural = 0
    micro_batch: Natural = 0
    gpu_bytes: Natural = 0
    gpu_bytes_min: Natural = 0
    days: Annotated[float, Meta(ge=0, le=1e4)] = 0.0
    result: Annotated[str, Meta(max_length=400)] = ""
    steps: Natural = 0
    examples: Natural = 0
    dates: Dates | None = None


class Manifest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The signed description of what a swarm trains.

    task: the name of a built-in or installed task, or `package.module:attribute`. Code is never sent.
    task_config, strategy_config, spread_config: overrides for the task, the strategy and report gossip.
    seed: seeds the initial weights, the data split and everything else that members must agree on.
    parts: split the training data into this many equal, disjoint parts, one per member. With 1, every member
        has all the data.
    pool: the size of a validation set shared by all members. With 0, each member holds out its own.
    skew: if not 0, distribute classes by Dirichlet(skew). Smaller values are more uneven.
    balance: if set, this fraction of each part is drawn from all classes and the rest from only a few.
    classes: the number of those few classes. It is raised if a class would otherwise be in no part.
    uneven: if not 0, part sizes are log-normal with this standard deviation.
    formation: how parts change between rounds. `static` never changes them, `dynamic` divides all data anew,
        `stochastic` has each member draw its own, and `hybrid` keeps some examples and draws the rest.
    keep: the fraction that `hybrid` keeps.
    disjoint: whether `stochastic` and `hybrid` parts are disjoint within a round, as the others are.
    steps: optimiser steps per member. With 0, training runs until the loss stops improving.
    tokens: tokens that all members train on together, in place of `steps`. More members end sooner,
        unless the run has `dates`.
    target_loss: the swarm stops when any member reaches it.
    codec: the wire encoding of weights. `auto` uses few bits during training and f32 for results.
    plan: see `Plan`.
    format: which defaults `task_config` overrides. With 1, checkpoints also hold the frozen weights.
    corners: where the learning rate's schedule turns, because `tokens` was changed during the run.
    ends_at: the Unix time at which a run under `diloco` ends, even without all its `tokens`; 0 for none.
    objective: whose loss a member lowers if members' data differ: that of `all`, or its `own`, by refusing
        what raises it.
    protocol: the protocol's number when the manifest was made. Only `migrations/` goes by it.
    pins_version: `task_version` is that of the founder's own task, and `task_config` has all its settings.
    experiment: what else is signed of such a task.
    traits: what the task has declared for `task_config`.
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
    tokens: Natural = 0
    plan: Plan | None = None
    corners: Corners = ()
    ends_at: Natural = 0
    objective: Literal["all", "own"] = "all"
    protocol: Natural = PROTOCOL
    pins_version: bool = False
    experiment: Experiment | None = None
    traits: Traits = Traits()

    @property
    def best_by(self) -> str:
        """The task's own metric that chooses the result; empty if the loss does."""
        return self.experiment.best_by if self.experiment else ""

    @property
    def has_history(self) -> bool:
        """Whether the swarm keeps one history of its weights; see `strategies/diloco`."""
        return self.strategy == "diloco"

    @property
    def has_race(self) -> bool:
        """Whether the run opens with a search for the learning rate; see `strategies/gossip/race`."""
        return self.strategy == "gossip" and bool(self.strategy_config.get("race"))

    @property
    def step_tokens(self) -> int:
        """Tokens in one member's step; 0 unless the task is `text` and its settings say so."""
        return self.example_tokens and self.example_tokens * int(self.task_config["batch_size"] or 0)

    @property
    def example_tokens(self) -> int:
        """Tokens in one example, or their mean for conversations; 0 if `step_tokens` is."""
        settings = self.task_config
        examples, tokens = (
            settings.get("batch_size"),
            settings.get("example_tokens") or settings.get("context"),
        )
        is_known = self.task == "text" and isinstance(examples, int) and examples > 0
        return max(0, tokens) if is_known and isinstance(tokens, int) else 0

    @property
    def swarm_steps(self) -> int:
        """The steps of all members together that reach `tokens`; 0 without that goal."""
        return -(-self.tokens // self.step_tokens) if self.step_tokens else 0

    @property
    def dates(self) -> Dates | None:
        """The dates that the run keeps however many come; None if more members end it sooner."""
        dates = self.plan.dates if self.plan and self.has_history else None
        if dates and self.ends_at and self.tokens:  # the founder has moved the end
            most = max(dates.tokens_max, self.tokens)
            return Dates(dates.begins, self.ends_at, self.tokens, most)
        return dates if dates and dates.tokens == self.tokens else None

    @property
    def by_columns(self) -> bool:
        """Whether training is vertical: members hold different columns of the same rows."""
        return self.strategy_config.get("mode") == "vertical"

    @property
    def is_attached(self) -> bool:
        """Whether members run their own training loops."""
        return self.task.startswith(ATTACHED)

    @property
    def reads_files(self) -> bool:
        """Whether members train on files, using a schema derived from the founder's."""
        return str(self.task_config.get("schema")).startswith("blob:")

    @property
    def shares_data(self) -> bool:
        """Whether the data belongs to the swarm, so that members bring none."""
        return self.reads_files and self.task_config.get("data") == SHARED

    @property
    def needs_files(self) -> bool:
        """Whether each member must bring files."""
        return self.reads_files and not self.shares_data

    @property
    def has_own_data(self) -> bool:
        """Whether each member's data may differ from the others'."""
        if self.is_attached:
            return self.task_config.get("start") == "founder"
        return self.needs_files and self.task_config.get("data") != "same"

    @property
    def summaries(self) -> Summaries:
        """What the members' summaries are for. A spare one serves only members that must meet."""
        wanted = self.traits.summaries
        is_useful = wanted is not Summaries.SPARE or (self.learns_from_all and not self.has_history)
        return wanted if self.has_own_data and is_useful else Summaries.NONE

    @property
    def has_alike_parts(self) -> bool:
        """Whether all parts have the same class distribution."""
        return self.skew == 0 and self.balance in (None, 1.0)

    @property
    def has_comparable_losses(self) -> bool:
        """Whether losses evaluated by different members are comparable."""
        return (self.has_alike_parts or self.pool > 0) and not self.has_own_data

    @property
    def learns_from_all(self) -> bool:
        """Whether members' data differ, and they train one model for the loss on all of it."""
        if self.objective != "all" or self.format == 1 or self.has_comparable_losses:
            return False
        if self.strategy == "gossip":
            return "unlike" not in self.strategy_config  # it says how far a member's own loss may rise
        if self.strategy == "federated":
            return self.strategy_config.get("mode", "horizontal") == "horizontal"
        return self.has_history

    @property
    def answers(self) -> Literal["one", "all"]:
        """Which members have the labels in vertical training."""
        return "all" if self.strategy_config.get("answers") == "all" else "one"

    def alone(self) -> Manifest:
        """Return the manifest for a single-computer baseline, which needs the labels."""
        if not self.by_columns:
            return self
        return msgspec.structs.replace(self, strategy_config={**self.strategy_config, "answers": "all"})

    def encode(self) -> bytes:
        """Return the bytes that the root signs."""
        return msgspec.msgpack.encode(self)

    def check(self) -> None:
        """Raise ManifestError if the settings contradict each other."""
        if self.tokens and self.steps:
            raise ManifestError("`tokens` and `steps` cannot be combined", "choose one")
        if self.tokens and not (self.step_tokens and self.strategy in ("gossip", "diloco")):
            raise ManifestError(
                "`tokens` needs the task `text` and the strategy `gossip` or `diloco`", "use `steps`"
            )
        if self.is_attached and self.has_race:
            raise ManifestError(
                "a script sets its own schedule, which a race would use up", "leave out `race`"
            )
        if self.shares_data and (self.parts > 1 or self.pool):
            raise ManifestError(
                "shared data is divided among members by itself", "leave out `parts` and `pool`"
            )
        if sum((self.skew > 0, self.balance is not None, self.uneven > 0)) > 1:
            raise ManifestError("`skew`, `balance` and `uneven` cannot be combined", "choose one")
        differs = self.skew or self.uneven or self.balance is not None
        if self.by_columns and (differs or self.pool or self.formation != "static"):
            raise ManifestError(
                "the data are divided by columns, so settings that divide rows do not apply",
                "remove all partition settings except `parts`",
            )
        if self.by_columns and self.parts == 1:
            raise ManifestError(
                "dividing the data by columns needs more than one part",
                "set `parts` to the number of members that you expect",
            )
        if self.classes != CLASSES and self.balance is None:
            raise ManifestError(
                "`classes` has no effect without `balance`", "set `balance`; 0 uses these classes only"
            )
        if self.parts == 1 and (differs or self.formation != "static"):
            raise ManifestError(
                "with only one part, parts cannot differ or change",
                "set `parts` to the number of members that you expect",
            )
        if self.keep != KEEP and self.formation != "hybrid":
            raise ManifestError(
                f"`keep` has no effect on {self.formation} parts", "leave out `keep`, or choose `hybrid`"
            )


def read_settings(type_: Any, settings: Settings, where: str) -> Any:
    """Build a settings Struct or dataclass from a manifest's overrides.

    Raises:
        ManifestError: a value is invalid, or a name is unknown. The hint suggests the closest name.
    """
    import difflib

    if (fields := getattr(msgspec.inspect.type_info(type_), "fields", None)) is None:
        raise ManifestError(f"the settings class of {where} must be a dataclass or a msgspec Struct")
    known = [field.name for field in fields]
    for name in settings:
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean `{near[0]}`?" if near else f"known settings: {', '.join(known) or 'none'}"
            raise ManifestError(f"{where} has no setting `{name}`", hint)
    try:
        return msgspec.convert(settings, type_)
    except msgspec.ValidationError as error:
        raise ManifestError(f"invalid setting for {where}: {explain(error)}") from None
