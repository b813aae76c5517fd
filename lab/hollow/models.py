"""Engines for language models of full size, without data or downloads."""

from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import torch

from lab.hollow.card import counter
from lab.hollow.shapes import config_json
from lab.trainer.helpers import InspectedEngine
from p2ptrain.models import new_tokens as models_new_tokens
from p2ptrain.models import pretrained
from p2ptrain.models.gpt import SIZES, Llama
from p2ptrain.protocol.editions import Edition
from p2ptrain.protocol.effects import Train
from p2ptrain.tasks import text
from p2ptrain.trainer import room
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    clip: float = 1.0
    shape: str = "350m"
    context: int = 1024
    lora: int = 0
    new_tokens: int = 0
    gpt_edition = Edition(2)
    evaluated_at_once = 16


def model(cfg):
    with torch.device("meta"):  # nothing is computed, so the weights need no values
        if cfg.shape in SIZES:
            net = Llama(SIZES[cfg.shape]._replace(context=cfg.context, qk_norm=True))
        else:
            transformers = require("transformers")
            config = transformers.AutoConfig.for_model(**config_json(cfg.shape))
            new = models_new_tokens.NewTokens(config.vocab_size, [[0]] * cfg.new_tokens)
            config.vocab_size += cfg.new_tokens
            net = transformers.AutoModelForCausalLM.from_config(config)
            net.has_plain_head = True
            net.new_tokens = new if cfg.new_tokens else None
    if cfg.lora and 2 * net.num_parameters() > pretrained.F32_BYTES_MAX:
        net.to(room.current().dtype)
    net.to_empty(device="cpu")
    net.lm_head.weight = net.model.embed_tokens.weight
    if not cfg.lora:
        for one in net.parameters():
            one.data.zero_()  # so that they take RAM, as loaded ones do
    return pretrained.with_adapters(net, SimpleNamespace(revision=""), cfg.lora) if cfg.lora else net


def data(cfg, split):
    return [torch.zeros(cfg.context + 1, dtype=torch.int64)] * 640


task = Task("hollow", "1", model, data, text.loss, Config)


def engine(shape="350m", compiles=False, checkpoints=None, blobs=None, share=None, folder="", **settings):
    """Its clock counts kernels, so the tuner takes the largest micro-batch that fits."""
    torch.backends.cuda.enable_flash_sdp(False)  # as in the wheels for Windows
    settings = {"shape": shape, "optimizer": "muon" if shape in SIZES else "adamw"} | settings
    local = {"threads": 1, "precision": "auto", "compile": compiles, "steps": 10**5, "costs": False}
    setup = Setup(task=f"{__name__}:task", task_config=settings, checkpoint_folder=str(folder), **local)
    options = {"clock": lambda: counter("kernels").value / 100} | ({"share": share} if share else {})
    one = InspectedEngine(setup, blobs, checkpoints, **options)
    with mock.patch("p2ptrain.trainer.training.tuner.Tuner._recall", return_value=False):
        one.tune(setup)
    return one


def step(one, batch=0):
    return one.perform(Train(1, members=12, batch=batch))


def settled(one):
    while not one.tuner.is_settled:
        step(one)
    return one
