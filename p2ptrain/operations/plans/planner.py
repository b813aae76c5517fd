"""Completes a manifest with a plan for this computer, or for a group."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from p2ptrain.daemon.training.trainer import local_settings
from p2ptrain.home.config import Config
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.operations.plans import group_options, idle_gpu
from p2ptrain.operations.tasks.loading import load_torch
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.planning.bases import Recommendation
    from p2ptrain.planning.hardware import Hardware


def with_safe_momentum(manifest: Manifest) -> Manifest:
    """Guard a completed manifest against a high learning rate; see `planning/momentum.py`."""
    if not (manifest.has_history and manifest.task == "text" and manifest.task_config.get("model")):
        return manifest
    from p2ptrain.planning import momentum

    return momentum.limited(manifest)


def planned(
    manifest: Manifest,
    config: Config,
    tokens: int | None,
    uplink: float,
    *,
    has_strategy: bool,
    group: dict[str, Any] | None = None,
    here: Hardware | None = None,
    on_base: Callable[[Recommendation], None] | None = None,
) -> Manifest:
    """Plan a run. `here` stands for this computer if that cannot be timed.

    `group` holds `--people` and its like; for the others after `config`, see `PlanOptions`.
    """
    load_torch()
    from p2ptrain.planning.hardware import named_card, this_computer
    from p2ptrain.planning.plan import PlanOptions, with_plan
    from p2ptrain.trainer import device

    local = Setup(task=manifest.task, **local_settings(config))
    with waiting("planning the run"):
        plan_options = PlanOptions(
            tokens=tokens,
            uplink=uplink,
            has_strategy=has_strategy,
            on_base=on_base,
            **group_options.plan_options(group or {}),
        )
        card = group_options.card(group or {})
        hardware = named_card(card) if card else here or this_computer(local)
        if manifest.task == "text" and not hardware.is_gpu and (idle := idle_gpu.idle_card(local.device)):
            raise idle
        if not card and (spare := device.unused_gpu(local.device, device.choose_all(local.device)[0])):
            warn(spare)
        manifest = with_plan(manifest, hardware, local, plan_options)
    device.release_gpu_memory()  # this process may live on beside the trainer
    return manifest
