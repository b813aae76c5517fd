"""Works out the figures of `advise`: a plan's costs, the strategies' ranks and the GPT's sizes."""

import math
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import asdict

from p2ptrain.coordination.averaging_rule import USUAL_STEPS
from p2ptrain.data.storage.cache import CAP_BYTES
from p2ptrain.planning import cost_model
from p2ptrain.planning.cost_model import Advice, AdviceInputs, SwarmSpec
from p2ptrain.planning.costs import Costs, bytes_per_value
from p2ptrain.planning.group import GroupCosts
from p2ptrain.planning.needs import needs_of
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.manifest import AUTO, Manifest
from p2ptrain.protocol.types import Seconds

if TYPE_CHECKING:
    from p2ptrain.planning.hardware import Hardware
    from p2ptrain.trainer.solo import TaskCost

CARDS_GB = (4, 8, 12, 16)


class GptEstimate(Struct, frozen=True):
    """The cost of one GPT size.

    card_gb: memory of the smallest GPU that fits it.
    train_s: time for `USUAL_STEPS` steps on this device.
    send_s: time to send its weights as int8.
    """

    size: str
    parameters: int
    memory_bytes: int
    card_gb: int
    train_s: Seconds
    send_s: Seconds


def plan_summary(manifest: Manifest, options: dict[str, Any]) -> dict[str, Any]:
    """Return the plan for `--json`, in seconds and bytes."""
    assert manifest.plan is not None
    costs = Costs(manifest)
    needs = needs_of(manifest)
    counts = sorted({1, 2, options["peers"], manifest.plan.people or 1})
    return {
        **asdict(manifest.plan),
        **{name: manifest.task_config.get(name) for name in ("size", "context", "batch_size")},
        "tokens": manifest.tokens,
        "steps": manifest.steps,
        "strategy": manifest.strategy,
        "seconds": {str(count): costs.same_loss_s(count) for count in counts},
        "goal_seconds": {str(count): costs.seconds(count) for count in counts},
        "sent": {str(count): costs.sent(count) for count in counts},
        "group": vars(GroupCosts(manifest)) if manifest.plan.people else None,
        "sent_per_day": costs.sent_per_day,
        "sent_in_pair": costs.sent(2),
        "budget": costs.budget,
        "disk_bytes": costs.disk(CAP_BYTES),
        "base_bytes": costs.base_bytes,
        "ram_bytes": needs and needs.ram,
        "ram_bytes_without_gpu": needs and needs.ram_alone,
        "written_per_day": costs.written_max,
    }


def cost_of(manifest: Manifest, hardware: Hardware) -> TaskCost:
    """Count what `measure` would find for a planned language model, without building it."""
    from p2ptrain.models.gpt import SIZES
    from p2ptrain.trainer.solo import COPIES, F32_BYTES, TaskCost

    assert manifest.plan is not None
    plan, settings = manifest.plan, manifest.task_config
    size = SIZES.get(str(settings.get("size")))
    layers = size.layers if size and settings.get("tied") is False else 1
    memory = plan.gpu_bytes or COPIES * F32_BYTES * plan.parameters + int(settings.get("base_bytes") or 0)
    return TaskCost(
        device=plan.device,
        step_s=plan.step_s,
        parameters=plan.parameters,
        weights_bytes=plan.parameters * (F32_BYTES if manifest.codec == AUTO else bytes_per_value(manifest)),
        layers=(6.0 * plan.parameters * manifest.step_tokens / layers,) * layers,
        activation_bytes=F32_BYTES * manifest.step_tokens * size.width if size else 0,
        memory_bytes=memory,
        fits=memory < hardware.memory_bytes,
    )


def assess_strategies(
    profile: TaskCost, options: dict[str, Any], *, shares_text: bool = False
) -> list[Advice]:
    network = SwarmSpec(
        weights_bytes=profile.weights_bytes,
        peers=options["peers"],
        up=options["up"],
        down=options["down"],
        latency_s=options["latency"],
        step_s=options["step_time"] or profile.step_s,
    )
    facts = AdviceInputs(
        swarm=network,
        layers=profile.layers,
        activation_bytes=profile.activation_bytes,
        fits=profile.fits,
        uneven=options["uneven"],
        unsure=options["unsure"],
        session_s=options["session"] or math.inf,
        compresses=options["codec"] == AUTO,
        parameters=profile.parameters,
        shares_text=shares_text,
    )
    return cost_model.advise(facts)


def estimate_gpt_sizes(hardware: Hardware, bandwidth: float) -> list[GptEstimate]:
    """Return the memory and the times of each size. `bandwidth` is in bytes per second."""
    from p2ptrain.models.gpt import SIZES
    from p2ptrain.planning.footprint import Layout, of_gpt
    from p2ptrain.tasks.text import Config as TextConfig
    from p2ptrain.trainer.gpu_room import usable_bytes

    found = []
    for name, size in SIZES.items():
        memory = of_gpt(size._replace(qk_norm=True)).gpu_bytes(Layout())
        card = next(gb for gb in CARDS_GB if memory <= usable_bytes(gb * GIB, on_windows=True))
        train_s = USUAL_STEPS * hardware.step_s(size, TextConfig(size=name).batch_size)
        found.append(GptEstimate(name, size.parameters, memory, card, train_s, size.parameters / bandwidth))
    return found
