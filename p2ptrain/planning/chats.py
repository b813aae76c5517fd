"""Chooses how a pretrained model is tuned on each member's own chats."""

from msgspec.structs import replace

from p2ptrain.coordination import chat_steps
from p2ptrain.data import vocabulary
from p2ptrain.planning.group import Group
from p2ptrain.protocol.manifest import Manifest, Plan, Settings
from p2ptrain.tasks import text


def applies(manifest: Manifest, cfg: text.Config) -> bool:
    is_plain = manifest.strategy in ("gossip", "diloco") and cfg.data == "own"
    return is_plain and bool(text.survey(cfg).form)


def can_rehearse(cfg: text.Config) -> bool:
    """A base that does not know the chat template would teach itself to ramble."""
    return cfg.form == "conversation" and cfg.chat_format in ("", "own") and vocabulary.is_chat_model(cfg)


def completed(
    manifest: Manifest, cfg: text.Config, plan: Plan, group: Group | None, *, may_combine: bool
) -> tuple[Manifest, Plan]:
    """Decide whether adapters are combined. If so, or for a small file, the plan gets the founder's steps."""
    examples = text.data(cfg, "train")
    is_small = getattr(examples, "is_memorised", False)
    steps = chat_steps.steps_max(max(1, len(examples) // cfg.batch_size), is_memorised=is_small)
    is_one_evening = group is not None and steps * plan.step_s <= 3600 * group.hours
    is_plain = manifest.objective == "all" and manifest.strategy == "gossip" and not manifest.strategy_config
    is_wanted = bool(cfg.lora) and may_combine and is_plain and (is_small or is_one_evening)
    settings: Settings = {"combine": is_wanted} | manifest.task_config
    is_used = bool(is_small or settings["combine"])
    settings["memorise"] = cfg.memorise and is_used
    plan = replace(plan, steps=steps, examples=len(examples)) if is_used else plan
    return replace(manifest, task_config=settings), plan
