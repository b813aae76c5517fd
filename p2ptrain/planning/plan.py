"""Makes the plan of a run, for `start`, `swarm create` and `advise`."""

from collections.abc import Callable
from dataclasses import replace as replace_settings
from functools import cache
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from p2ptrain.coordination import gain
from p2ptrain.coordination.averaging_rule import COST_SHARE, TEXT_APART
from p2ptrain.coordination.exchange_timer import usual_steps
from p2ptrain.data import base_config, base_model, vocabulary
from p2ptrain.data.shards import mixture
from p2ptrain.data.shards.text import Survey
from p2ptrain.display.formatting import human_bytes
from p2ptrain.models import pretrained
from p2ptrain.models.gguf import outlook
from p2ptrain.net.trust.certificates import wall_clock
from p2ptrain.planning import bases, chats, continuing, footprint, rounds
from p2ptrain.planning import text as text_plan
from p2ptrain.planning.costs import EXCHANGE_TOKENS, UPLINK, bytes_per_value
from p2ptrain.planning.footprint import SMALLEST, Footprint
from p2ptrain.planning.group import Group, with_cycles, with_dates
from p2ptrain.planning.hardware import Hardware
from p2ptrain.planning.text import Amount
from p2ptrain.planning.trial import TRIAL_STEP_MAX_S, rough_step_s, trial
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import SHARED, Manifest, Plan, Settings, read_settings
from p2ptrain.protocol.traits import Summaries
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies import diloco
from p2ptrain.tasks import text
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.file_tasks import with_traits
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find, with_source
from p2ptrain.trainer.training.trainer import LARGE

COUNT_TOKENS = ("gossip", "diloco")
"""The other strategies count each member's steps."""

LINE_SHARE = 0.5
"""The exchanges of `gossip` take at most this share of the uplink, which leaves room for a video call."""

SHARED_STEPS_MIN = 8
"""Steps between exchanges of `gossip` on shared data. Fewer gain little (measured)."""

EXCHANGE_MIN_S: Seconds = 1.0
"""An exchange also costs the daemon 15 ms."""

EXCHANGE_STEPS_MAX = 10**6
"""The most that a `Plan` can hold."""

AMPLE_BYTES = 1e12
"""Stands for a text that is not known yet."""

STORED_SHARE = 0.5
"""The size of compressed text, until it has been cut."""

FILLED_SHARE = 0.85
"""A text fills the hours if it lasts for this share of them."""


class PlanOptions(Struct, frozen=True, kw_only=True):
    """What the user said about a run.

    tokens: its length; None lets the plan choose, and 0 leaves the manifest as it is.
    uplink: each member's upload speed in bytes a second.
    has_text: whether `--data` was given. Without it, the plan assumes plenty of text.
    is_final: whether the swarm will be created, so that its settings must be complete.
    has_strategy: whether the user named one. If not, the plan chooses one for the task `text`.
    group: who trains, and for how long. Without one, the run is sized for the founder alone.
    cycles: of `diloco` in the whole run; 0 lets the plan choose.
    on_base: is told of an open model that would be better to continue.
    """

    tokens: int | None = None
    uplink: float = UPLINK
    has_text: bool = True
    is_final: bool = True
    has_strategy: bool = True
    group: Group | None = None
    cycles: int = 0
    on_base: Callable[[bases.Recommendation], None] | None = None


def with_plan(manifest: Manifest, hardware: Hardware, local: Setup, plan_options: PlanOptions) -> Manifest:
    """Complete a manifest of a task that reads files. `local` holds this computer's device and limits.

    Raises:
        ConfigError, ManifestError: the data or a setting cannot be used.
    """
    manifest = replace(manifest, task_config=with_source(manifest.task_config))
    if manifest.task != "text":
        manifest = _completed(manifest)
        return replace(manifest, plan=trial(manifest, hardware, local))
    cfg: text.Config = read_settings(text.Config, manifest.task_config, "the task text")
    _check_group(manifest, cfg, plan_options)
    plan_options = replace(plan_options, group=plan_options.group.counted if plan_options.group else None)
    may_recommend = plan_options.has_text and plan_options.tokens is None and not (cfg.model or cfg.size)
    planner = _pretrained if cfg.model else _from_scratch
    manifest, plan, text_bytes = planner(manifest, cfg, hardware, local, plan_options)
    planned = _with_length(manifest, plan, text_bytes, hardware, plan_options)
    if may_recommend and plan_options.on_base and not hardware.given_step_s:
        amount = Amount(text_bytes, plan.token_bytes)
        if base := _recommended(manifest, planned, text.survey(cfg), amount, hardware, plan_options):
            plan_options.on_base(base)
    return planned


def _with_length(
    manifest: Manifest, plan: Plan, text_bytes: float, hardware: Hardware, plan_options: PlanOptions
) -> Manifest:
    """Choose the length, the strategy and the exchanges for a model whose step is known."""
    cfg, tokens = read_settings(text.Config, manifest.task_config, "the task text"), plan_options.tokens
    manifest = with_traits(manifest)
    if manifest.summaries is Summaries.COMBINED:  # each member's own chats set its length
        people = plan_options.group.people if plan_options.group else 0
        return replace(manifest, plan=replace(plan, people=people, steps=manifest.steps or plan.steps))
    token_bytes = plan.token_bytes or text_plan.BYTES_PER_TOKEN
    text_bytes *= _texts(cfg, plan_options)
    if (group := plan_options.group) is not None:
        plan = replace(plan, people=group.people, hours=group.hours, apart=group.apart)
        plan = replace(plan, days=group.days if _texts(cfg, plan_options) > 1 else 0.0)
        tokens = tokens or text_plan.tokens_for_group(cfg, text_bytes / token_bytes, plan.step_s, group)
        tokens = plan_options.tokens or max(tokens, group.people * plan.steps * manifest.step_tokens)
    if tokens is None:
        tokens = text_plan.choose_tokens(cfg, hardware, text_bytes, plan.parameters, plan.step_s, token_bytes)
        tokens = plan.steps * manifest.step_tokens or tokens
    if cfg.data == SHARED:
        stored = cfg.data_bytes or round(STORED_SHARE * text_bytes)
        manifest = replace(manifest, task_config=manifest.task_config | {"data_bytes": stored})
        share = STORED_SHARE if cfg.sources else stored / text_bytes  # a mix reads only a part of its data
        plan = replace(plan, step_bytes=share * token_bytes * manifest.step_tokens)
    is_free = not (plan_options.has_strategy or manifest.strategy_config or cfg.data == "own")
    is_large = rounds.is_large(
        plan.parameters, plan.step_s, plan_options.uplink, is_pretrained=bool(cfg.model)
    )
    if group or plan_options.cycles or (is_free and is_large):
        manifest = replace(manifest, strategy="diloco")
    plan = with_exchanges(plan, manifest, plan_options.uplink)
    # Steps on a partner's files do not replace those on one's own, and they may never be used here.
    counts_together = manifest.strategy in COUNT_TOKENS and cfg.data != "own"
    if tokens and not (counts_together or group or plan_options.cycles) and plan_options.tokens is None:
        manifest, tokens = replace(manifest, steps=-(-tokens // manifest.step_tokens)), 0
    is_chosen = cfg.data == "own" and cfg.form and plan_options.tokens is None and manifest.steps
    examples = len(text.data(cfg, "train")) if is_chosen else 0
    plan = replace(plan, steps=manifest.steps if examples else 0, examples=examples)
    manifest = with_cycles(replace(manifest, tokens=tokens, plan=plan), plan_options.cycles)
    if group is not None and plan_options.tokens is None and cfg.data != "own":
        most = text_plan.passes_max(cfg) * text_bytes / token_bytes
        manifest = with_dates(manifest, wall_clock().timestamp(), most)
    manifest.check()
    return manifest


def _recommended(
    manifest: Manifest,
    scratch: Manifest,
    survey: Survey,
    amount: Amount,
    hardware: Hardware,
    plan_options: PlanOptions,
) -> bases.Recommendation | None:
    """Plan for an open model, unless the run `scratch` fills the hours with text like that model's own."""
    assert scratch.plan is not None
    texts = _texts(read_settings(text.Config, manifest.task_config, "the task text"), plan_options)
    available_s = text_plan.available_s(hardware, plan_options.group)
    pass_s = texts * amount.text_bytes / amount.token_bytes * scratch.plan.step_s / scratch.step_tokens
    is_short = text_plan.EPOCHS_MAX * pass_s < FILLED_SHARE * available_s
    if not is_short and bases.is_general_text(manifest.task_config):
        return None

    def read(base: bases.Base) -> bases.Text:
        is_first_try = (
            plan_options.is_final and plan_options.group is None
        )  # that should not wait for the hub
        found = (None if is_first_try else bases.counted(base, survey)) or bases.Text(amount)
        return found._replace(amount=found.amount._replace(text_bytes=texts * found.amount.text_bytes))

    choice = bases.choose(hardware, read, available_s)
    if choice is None:
        return None
    settings = bases.settings_of(choice, scratch.task_config)
    text_bytes, token_bytes = choice.text.amount
    if bases.mixes_in_general_text(settings):
        text_bytes /= 1 - bases.GENERAL_SHARE
    member_tokens = _member_tokens(text_bytes / token_bytes, choice.model, hardware, plan_options)
    settings |= continuing.settings(read_settings(text.Config, settings, "the task text"), member_tokens)
    manifest = replace(manifest, task_config=settings)
    plan = Plan(
        parameters=choice.model.trained,
        device=hardware.name,
        step_s=_step_s(manifest, choice.model, hardware),
        token_bytes=token_bytes,
        result=outlook.YES,
    )
    plan = _with_memory(plan, choice.model, hardware, manifest.step_tokens // manifest.example_tokens)
    manifest = _with_length(manifest, plan, text_bytes / texts, hardware, plan_options)
    return bases.Recommendation(
        model=choice.base.name,
        licence=choice.base.licence,
        parameters=choice.model.parameters,
        lora=choice.lora,
        seconds=(manifest.steps or manifest.swarm_steps) * plan.step_s,
        scratch_seconds=(scratch.steps or scratch.swarm_steps) * scratch.plan.step_s,
        available_seconds=available_s,
        is_counted=choice.text.is_counted,
        is_text_short=is_short,
        manifest=manifest,
    )


def _check_group(manifest: Manifest, cfg: text.Config, plan_options: PlanOptions) -> None:
    if plan_options.group is None and not plan_options.cycles:
        return
    if manifest.strategy != "diloco" and (plan_options.has_strategy or manifest.strategy_config):
        raise ConfigError("a plan with people, hours, days or cycles needs `diloco`", "use --strategy diloco")
    if plan_options.group is not None and plan_options.group.people > 1 and _lowers_own_losses(manifest, cfg):
        raise ConfigError("a plan for several people needs one model for all", "leave out --objective")


def _lowers_own_losses(manifest: Manifest, cfg: text.Config) -> bool:
    return cfg.data == "own" and manifest.objective == "own"


def _texts(cfg: text.Config, plan_options: PlanOptions) -> int:
    """Return how many texts like the founder's the run has: with own files, one for each person."""
    return plan_options.group.people if plan_options.group and cfg.data == "own" else 1


def with_exchanges(plan: Plan, manifest: Manifest, uplink: float) -> Plan:
    """Say how far apart the exchanges of a swarm that trains on text are. `--like` simulates this too."""
    if manifest.strategy == "diloco":
        settings = read_settings(diloco.Config, manifest.strategy_config, "the strategy `diloco`")
        steps = min(settings.interval, EXCHANGE_STEPS_MAX)
        sending_s = rounds.sending_s(plan.parameters, uplink)
        return replace(plan, exchange_s=max(sending_s, EXCHANGE_MIN_S), exchange_steps=steps)
    if manifest.strategy != "gossip" or manifest.strategy_config.get("exchange_steps"):
        return plan
    if manifest.task_config.get("data", "own") == "own":
        # `advise` plans a GPT before the manifest has any files.
        steps = usual_steps(manifest) if manifest.task_config.get("model") else TEXT_APART
    else:
        affordable = round(EXCHANGE_TOKENS / COST_SHARE / max(1, manifest.step_tokens))
        steps = min(max(affordable, SHARED_STEPS_MIN), TEXT_APART)
    sending_s = plan.parameters * bytes_per_value(manifest) / (LINE_SHARE * uplink)
    return replace(plan, exchange_s=max(sending_s, EXCHANGE_MIN_S), exchange_steps=steps)


def _from_scratch(
    manifest: Manifest, cfg: text.Config, hardware: Hardware, local: Setup, plan_options: PlanOptions
) -> tuple[Manifest, Plan, float]:
    survey = text.survey(cfg) if plan_options.has_text else None
    sample = survey.sample if survey else None
    name, (text_bytes, token_bytes) = _size_and_amount(cfg, hardware, survey, plan_options)
    size = text_plan.shape(name, cfg, hardware, sample)
    settings: Settings = manifest.task_config | {"size": name, "context": size.context}
    if survey and survey.parts:  # `advise` cuts no shards, from which these would follow
        own_bytes = sum(one.survey.text_bytes for one in survey.parts if one.survey.hub is None)
        settings |= mixture.settings(folders.mixed_data(), survey.parts)
        settings["founders_bytes"] = round(STORED_SHARE * own_bytes)
    if plan_options.group is not None:
        usual, size = size, text_plan.shape_for_group(name, cfg, hardware, sample)
        settings["context"] = size.context
        if size.context > usual.context and not settings.get("batch_size"):
            settings["batch_size"] = max(1, size.step_tokens // size.context)
    cfg = read_settings(text.Config, settings, "the task text")  # the usual batch follows from those
    manifest = replace(manifest, task_config=settings | {"batch_size": cfg.batch_size})
    model = footprint.of_gpt(size, cfg.optimizer, is_tied=cfg.tied)
    if manifest.strategy != "pipeline":
        _check_fit(model, hardware, "choose a smaller `--set size=` or `--set context=`")
    parameters = model.parameters
    step_s = hardware.step_s(size, cfg.batch_size, cfg.optimizer)
    plan = Plan(parameters=parameters, device=hardware.name, step_s=step_s)
    is_timed = survey and hardware.is_here and not hardware.given_step_s and step_s <= TRIAL_STEP_MAX_S
    if manifest.strategy == "pipeline" and parameters >= LARGE:  # it need not fit this computer
        is_timed = False
    if plan_options.is_final or is_timed:
        manifest = _completed(manifest)
    if survey and manifest.task_config.get("example_tokens"):  # conversations are shorter than the context
        text_bytes = survey.records * manifest.example_tokens * token_bytes or text_bytes
        usual_size = size._replace(context=manifest.example_tokens)
        plan = replace(plan, step_s=hardware.step_s(usual_size, cfg.batch_size, cfg.optimizer))
    if is_timed:
        plan = trial(manifest, hardware, local)
    plan = replace(plan, token_bytes=token_bytes, critical_tokens=gain.critical_tokens(plan.parameters))
    plan = replace(plan, result=outlook.of(cfg))
    return manifest, _with_memory(plan, model, hardware, cfg.batch_size), text_bytes


def _check_fit(model: Footprint, hardware: Hardware, remedy: str) -> None:
    # Where the GPU is at hand, an estimate must not refuse what a trial might find to fit.
    room_bytes = hardware.room_bytes * (1.1 if hardware.is_here else 1)
    needed_bytes = hardware.holding(model).gpu_bytes(SMALLEST)
    if hardware.is_gpu and needed_bytes > room_bytes:
        raise ConfigError(
            f"training this model needs {human_bytes(needed_bytes)} of GPU memory, "
            f"and the {hardware.name} can spare {human_bytes(hardware.room_bytes)}",
            f"{remedy}; or plan for a larger GPU with --gpu",
        )


def _with_memory(plan: Plan, model: Footprint, hardware: Hardware, examples: int) -> Plan:
    plan = replace(plan, gpu_bytes_min=model.within(0).gpu_bytes(SMALLEST))
    layout = hardware.layout(model, examples) if hardware.is_gpu else None
    if layout is None:
        return plan
    return replace(plan, micro_batch=layout.micro_batch, gpu_bytes=hardware.holding(model).gpu_bytes(layout))


def _size_and_amount(
    cfg: text.Config, hardware: Hardware, survey: Survey | None, plan_options: PlanOptions
) -> tuple[str, Amount]:
    """Return the model's size, and the amount of text in its tokens.

    Each depends on the other, since a larger size has longer tokens. One correction is enough.
    """
    sample = survey.sample if survey else None

    def size_for(text_bytes: float, token_bytes: float) -> str:
        if plan_options.group is None:
            return text_plan.choose_size(
                cfg, hardware, text_bytes, sample, plan_options.tokens or 0, token_bytes
            )
        available = (
            plan_options.tokens or text_plan.EPOCHS_MAX * _texts(cfg, plan_options) * text_bytes / token_bytes
        )
        return text_plan.size_for_group(cfg, hardware, available, sample, plan_options.group)

    if survey is None:
        return size_for(AMPLE_BYTES, text_plan.BYTES_PER_TOKEN), Amount(AMPLE_BYTES, 0.0)

    @cache
    def measured(name: str) -> Amount:
        return text_plan.amount(survey, text.tokenizer_for(cfg, survey.sample, name))

    name = size_for(*measured(size_for(survey.text_bytes, text_plan.BYTES_PER_TOKEN)))
    return name, measured(name)


def _pretrained(
    manifest: Manifest, cfg: text.Config, hardware: Hardware, local: Setup, plan_options: PlanOptions
) -> tuple[Manifest, Plan, float]:
    typed = manifest.task_config
    continues = continuing.applies(cfg, has_group=plan_options.group is not None)
    settings = typed | {"context": _pretrained_context(cfg, hardware, plan_options, continues=continues)}
    if continues and not cfg.start:
        settings = {"recipe": "continue", "new_tokens": continuing.NEW_TOKENS, **settings}
    if tunes_chats := chats.applies(manifest, cfg):
        settings = {"memorise": True, **settings}
    if hardware.is_gpu:  # before gigabytes are downloaded
        _counted(
            base_model.config_folder(cfg),
            replace_settings(cfg, context=int(settings["context"] or 0)),
            hardware,
        )
    if not plan_options.is_final:
        text.survey(cfg)  # a bad file is refused before any download
        settings |= base_model.pin(cfg, base_config.check_supported, with_weights=False)
    manifest = _completed(replace(manifest, task_config=settings))
    pinned = read_settings(text.Config, manifest.task_config, "the task text")
    if tunes_chats:
        manifest = replace(
            manifest, task_config={"rehearse": chats.can_rehearse(pinned), **manifest.task_config}
        )
    survey = text.survey(replace_settings(pinned, source=cfg.source))
    text_bytes, token_bytes = text_plan.amount(survey, vocabulary.text_encoder(pinned).tokenizer)
    counted = survey.records * pinned.example_tokens * token_bytes  # with the template
    trained, values = footprint.values_of(base_model.folder_of(pinned), pinned)
    base_bytes = pinned.base_bytes
    if not plan_options.is_final:
        base_bytes += base_model.weights_bytes(cfg) or values * pretrained.stored_dtype(pinned).itemsize
    model = _counted(base_model.folder_of(pinned), replace_settings(pinned, base_bytes=base_bytes), hardware)
    if continues:
        recipe = continuing.settings(
            pinned,
            _member_tokens(
                _texts(cfg, plan_options) * text_bytes / token_bytes, model, hardware, plan_options
            ),
        )
        chosen = {name: one for name, one in recipe.items() if name not in typed}
        manifest = replace(manifest, task_config=manifest.task_config | chosen)
        pinned = replace_settings(pinned, **chosen)
    rough_s = rough_step_s(values, manifest, hardware)
    step_s = hardware.given_step_s or (_step_s(manifest, model, hardware) if model else rough_s)
    plan = Plan(parameters=trained, device=hardware.name, step_s=max(step_s, 1e-6))
    if (
        plan_options.is_final
        and hardware.is_here
        and not hardware.given_step_s
        and step_s <= TRIAL_STEP_MAX_S
    ):
        plan = trial(manifest, hardware, local)
    elif plan_options.is_final:
        text.data(pinned, "validation")  # refuses a text that is too short, as the trial does
    plan = replace(plan, token_bytes=token_bytes, result=outlook.of(pinned))
    if model is not None:
        plan = _with_memory(plan, model, hardware, pinned.batch_size)
    manifest = replace(manifest, task_config=manifest.task_config | {"base_bytes": base_bytes})
    if tunes_chats or pinned.combine:
        is_named = (plan_options.has_strategy and not cfg.start) or plan_options.tokens or plan_options.cycles
        manifest, plan = chats.completed(manifest, pinned, plan, plan_options.group, may_combine=not is_named)
    return manifest, plan, counted or text_bytes


def _step_s(manifest: Manifest, model: Footprint, hardware: Hardware) -> Seconds:
    """Estimate the step of a pretrained model from its dimensions."""
    usual = replace(model, context=manifest.example_tokens)
    if hardware.is_gpu:
        return hardware.gradient_s(usual, manifest.step_tokens // manifest.example_tokens)
    return manifest.step_tokens * bases.token_s(usual, hardware)


def _pretrained_context(
    cfg: text.Config, hardware: Hardware, plan_options: PlanOptions, *, continues: bool
) -> int:
    """Return the context to plan a pretrained model with. 0 leaves it to the task."""
    if cfg.context or not hardware.is_gpu or text.survey(cfg).form:
        return cfg.context
    wanted = (
        text_plan.GROUP_CONTEXT
        if plan_options.group or continues
        else text_plan.tuning_context(cfg, hardware)
    )
    folder = base_model.config_folder(cfg)
    limit = pretrained.context_max(folder) or wanted
    return limit if pretrained.own_size(folder) else min(wanted, limit)


def _member_tokens(
    text_tokens: float, model: Footprint | None, hardware: Hardware, plan_options: PlanOptions
) -> float:
    """Estimate what each member trains, before the step is known."""
    tokens = text_plan.TUNING_EPOCHS * text_tokens
    if model is not None and not hardware.given_step_s:
        tokens = min(
            tokens, text_plan.available_s(hardware, plan_options.group) / bases.token_s(model, hardware)
        )
    return (plan_options.tokens or tokens) / (plan_options.group.people if plan_options.group else 1)


def _counted(folder: Path, cfg: text.Config, hardware: Hardware) -> Footprint | None:
    """Count a pretrained model from its config. Raises ConfigError if it does not fit the GPU."""
    model = footprint.of_pretrained(folder, cfg)
    if model is None:
        return None
    remedy = "choose a smaller model or `--set context=`"
    if not cfg.lora:
        remedy = "train adapters with `--set lora=16`"
    elif hardware.holding(model).bits != 4:
        remedy = "quantise its base with `--set bits=4`"
    _check_fit(model, hardware, remedy)
    return model


def _completed(manifest: Manifest) -> Manifest:
    task = find(manifest.task, manifest.format)
    manifest = with_traits(replace(manifest, task_config=task.completed(manifest.task_config)))
    manifest.check()
    return manifest
