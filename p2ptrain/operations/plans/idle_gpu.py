"""Keeps a founder from planning for the CPU while a GPU idles. A swarm's size is final."""

from p2ptrain.daemon.doctor import gpu
from p2ptrain.home.swarms import SwarmFolder
from p2ptrain.operations.frontend import warn
from p2ptrain.protocol.errors import ConfigError


def idle_card(device: str) -> ConfigError | None:
    """Explain why there is a GPU although torch has chosen the CPU, unless the user asked for that."""
    cards = gpu.find_cards() if device == "auto" else gpu.GraphicsCards()
    if cards.nvidia:
        repair = gpu.reinstall(cards=cards) if gpu.is_left_idle(cards) else "`p2ptrain doctor` says why"
        return ConfigError(
            "torch cannot use this computer's NVIDIA GPU, so the model would be a small one for the CPU",
            f"{repair}; or add `--device cpu` if you want that",
        )
    if cards.amd:  # most of these are built into the processor, and no faster
        warn("the AMD GPU is not used, so this plan is for the CPU; `p2ptrain doctor` says why")
    return None


def offer_new_plan(folder: SwarmFolder) -> None:
    """Tell a founder whose GPU works now that its swarm was sized without it."""
    manifest = folder.manifest()
    is_for_cpu = manifest.plan is not None and manifest.plan.device.startswith("CPU")
    if not (is_for_cpu and manifest.task_config.get("size") and folder.root() is not None):
        return
    cards = gpu.find_cards()
    if cards.driver and not gpu.is_left_idle(cards):
        warn(f"`{folder.title}` was planned for the CPU, and the GPU could train a far larger model")
        warn("  for a new plan: `p2ptrain swarm create --plan --task text --data …`, then `p2ptrain start`")
