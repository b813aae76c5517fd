"""Keeps a learning rate that suits one computer from ruining a group's run on a pretrained model.

The outer step of twelve members multiplies a steady update by four. Our own rates allow for that, and those
of tutorials do not. The user's rate stays, and the outer momentum gives way.
"""

from msgspec.structs import replace

from p2ptrain.data import base_model
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.models import pretrained
from p2ptrain.planning import continuing
from p2ptrain.protocol.manifest import Manifest, read_settings
from p2ptrain.strategies.diloco.config import MOMENTUM_MAX, momentum_for
from p2ptrain.tasks.text import Config

SETTING = "momentum_max"

FACTOR_MAX = 8.0
"""The learning rate over ours, times the outer step's factor. At 12 a group still beat one computer, and
at 26 it did not (measured on the scale model)."""


def limited(manifest: Manifest) -> Manifest:
    """Limit the outer momentum of a `diloco` swarm with a `model`, if its rate needs that, and say so."""
    cfg: Config = read_settings(Config, manifest.task_config, "the task text")
    is_our_gpt = not cfg.lora and pretrained.own_size(base_model.folder_of(cfg))
    if (
        is_our_gpt
        or "adam" not in cfg.optimizer
        or manifest.strategy_config.keys() & {SETTING, "outer_momentum"}
    ):
        return manifest
    usual = continuing.rate(cfg)
    momentum = round(momentum_for(FACTOR_MAX * usual / cfg.rate), 2)
    if not usual or momentum >= MOMENTUM_MAX:
        return manifest
    notify(
        f"the learning rate {cfg.rate:g} may suit one computer, but is high for a group, which usually has "
        f"{usual:g}; so the outer momentum is limited to {momentum:g}"
    )
    return replace(manifest, strategy_config=manifest.strategy_config | {SETTING: momentum})
