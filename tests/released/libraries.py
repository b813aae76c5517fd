"""Imports the libraries of pretrained models, so that trainers forked afterwards need not."""

from p2ptrain.trainer.libraries import require

IMPORTED = require("transformers").LlamaForCausalLM, require("peft"), require("timm")
