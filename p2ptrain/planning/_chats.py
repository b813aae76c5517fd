"""Chooses how a pretrained model is tuned on each member's own chats."""

from msgspec.structs import replace

from p2ptrain.coordination import _lessons
from p2ptrain.planning._group import Group
from p2ptrain.protocol.manifest import Manifest, Plan, Settings
from p2ptrain.tasks import text

SETTINGS = ("rehearse", "memorise", "combine")


def first_settings(manifest: Manifest, cfg: text.Config) -> Settings:
    """Return the defaults with which the founder's files are read.

    A `reader` is named in order to admit older versions, which know none of this. A stage always has one.
    """
    is_new = manifest.needs == "0.6.0" or "reader" not in manifest.task_config
    is_plain = manifest.strategy in ("gossip", "diloco") and cfg.data == "own"
    if is_new and is_plain and cfg.feature_set.reads_records and text.survey(cfg).form:
        return {"rehearse": True, "memorise": True}
    return {}


def completed(
    manifest: Manifest,
    cfg: text.Config,
    plan: Plan,
    typed: Settings,
    group: Group | None,
    *,
    may_combine: bool,
) -> tuple[Manifest, Plan]:
    """Decide whether adapters are combined. If so, or for a small file, the plan gets the founder's steps."""
    settings = manifest.task_config
    if cfg.memorise or cfg.combine:
        examples = text.data(cfg, "train")
        is_small = getattr(examples, "is_memorised", False)
        steps = _lessons.steps_max(max(1, len(examples) // cfg.batch_size), is_memorised=is_small)
        is_one_evening = group is not None and steps * plan.step_s <= 3600 * group.hours
        is_plain = (
            manifest.objective == "all" and manifest.strategy == "gossip" and not manifest.strategy_config
        )
        is_wanted = bool(cfg.lora) and may_combine and is_plain and (is_small or is_one_evening)
        combines = bool(typed.get("combine", is_wanted))
        settings = settings | {"combine": combines, "memorise": cfg.memorise and (is_small or combines)}
        if combines or is_small:
            plan = replace(plan, steps=steps, examples=len(examples))
    settings = {name: one for name, one in settings.items() if one or name not in SETTINGS}
    needs = "0.6.0" if settings.keys() & SETTINGS else manifest.needs
    return replace(manifest, task_config=settings, needs=needs), plan
