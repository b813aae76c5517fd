"""Chooses the settings with which a new `pipeline` swarm splits its model. The user's own take precedence."""

import torch
from msgspec.structs import replace

from p2ptrain.protocol.errors import ManifestError, P2PTrainError
from p2ptrain.protocol.manifest import AUTO, Manifest, Settings
from p2ptrain.strategies.pipeline.protocol import MICRO_MAX, Config
from p2ptrain.trainer.layers import LayerChain
from p2ptrain.trainer.task import find, user_code
from p2ptrain.trainer.training.micro_batches import FIRST_TOKENS
from p2ptrain.trainer.training.trainer import LARGE
from p2ptrain.trainer.weights.vector import Vector

CHECKED_TEXTS = 8
"""Each member checks others' weights on the whole model, and a text has hundreds of tokens to judge by."""


SILENCE_S = 30.0
"""A pipeline stops after ten times this without progress, and a member may first evaluate for minutes."""


def with_untied_embeddings(manifest: Manifest) -> Manifest:
    """Tied ones would put the first and the last layer into one stage, with all between them."""
    if manifest.task != "text" or manifest.task_config.get("model"):
        return manifest
    return replace(manifest, task_config={"tied": False, **manifest.task_config})


def with_split(manifest: Manifest) -> Manifest:
    """Split a large model. Raises ManifestError if the user asks for that and it is impossible."""
    wish = manifest.strategy_config.get("split")
    if manifest.codec not in (AUTO, "f32") or manifest.task_config.get("base"):
        if wish:
            raise ManifestError("`split` cannot go with --codec or a pretrained model")
        return manifest
    if not (_has_large_layers(manifest) if wish is None else wish):
        return manifest
    chosen: Settings = {"split": True, "silence_s": SILENCE_S}
    if manifest.step_tokens:
        micro = min(max(manifest.step_tokens // FIRST_TOKENS, Config().micro), MICRO_MAX)
        chosen |= {"micro": micro, "examples": CHECKED_TEXTS}
    return replace(manifest, strategy_config=chosen | manifest.strategy_config)


def _has_large_layers(manifest: Manifest) -> bool:
    try:
        task = find(manifest.task, manifest.format)
        with user_code("the model needs real weights"), torch.device("meta"):
            net = task.model(task.configure(manifest.task_config))
            spec = Vector(net, gradients=False).spec
    except P2PTrainError:
        return False
    return spec.trainable >= LARGE and len(LayerChain(net, spec)) > 1
