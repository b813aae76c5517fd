"""How llama.cpp names a model's settings and tensors, and where it arranges their values otherwise."""

import math
import re
from collections.abc import Iterator
from typing import Any

import gguf
import torch
from torch import Tensor

from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean

NAMES = {
    **{name: name for name in ("llama", "qwen2", "qwen3", "gemma2", "phi3", "gpt2", "smollm3")},
    "mistral": "llama",
    "gemma3_text": "gemma3",
    "qwen3_5_text": "qwen35",
}
"""llama.cpp's name for each `model_type` that the tests compare with it."""

GPT2_KEYS = {
    "n_embd": "hidden_size",
    "n_layer": "num_hidden_layers",
    "n_head": "num_attention_heads",
    "n_positions": "max_position_embeddings",
    "n_inner": "intermediate_size",
}
UNUSED = re.compile(r"vision|visual|multi_modal|^mtp\.|inv_freq$|\.attn\.(masked_)?bias$")


def unsupported(what: str) -> ConfigError:
    hint = "use `--as transformers`, and then llama.cpp's convert_hf_to_gguf.py"
    return ConfigError(f"p2ptrain cannot write {clean(what, 200)} as GGUF", hint)


class Architecture:
    """Translates a model's config and tensors for llama.cpp.

    Raises ConfigError if the model is not supported.
    """

    def __init__(self, config: dict[str, Any]) -> None:
        self.config = config = {
            GPT2_KEYS.get(key, key): one for key, one in config.get("text_config", config).items()
        }
        if config.get("model_type") not in NAMES:
            raise unsupported(f"a model of the type `{config.get('model_type')}`")
        self.name = NAMES[config["model_type"]]
        activation = config.get("hidden_act") or "silu"
        if not self.name.startswith(("gemma", "gpt2")) and activation not in ("silu", "swish"):
            raise unsupported(f"the activation `{activation}`")
        rope = config.get("rope_parameters") or {"rope_theta": config.get("rope_theta")}
        self._rope, self._local_rope = rope.get("full_attention", rope), rope.get("sliding_attention")
        self._scaling = self._rope.get("rope_type", "default")
        if self._scaling not in ("default", "linear", "llama3"):
            raise unsupported(f"positions of the type `{self._scaling}`")
        self._head = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
        number = next(number for number, name in gguf.MODEL_ARCH_NAMES.items() if name == self.name)
        self._names = gguf.get_tensor_name_map(number, config["num_hidden_layers"])

    def describe(self, writer: Any) -> None:
        config, rope = self.config, self._rope
        writer.add_block_count(config["num_hidden_layers"])
        writer.add_context_length(config["max_position_embeddings"])
        writer.add_embedding_length(config["hidden_size"])
        writer.add_feed_forward_length(config.get("intermediate_size") or 4 * config["hidden_size"])
        writer.add_head_count(config["num_attention_heads"])
        writer.add_head_count_kv(config.get("num_key_value_heads") or config["num_attention_heads"])
        if self.name == "gpt2":
            writer.add_layer_norm_eps(config["layer_norm_epsilon"])
            return
        writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
        writer.add_key_length(self._head)
        writer.add_value_length(self._head)
        writer.add_rope_dimension_count(int(self._head * rope.get("partial_rotary_factor", 1)))
        writer.add_rope_freq_base(rope["rope_theta"])
        if self._scaling == "linear":
            writer.add_rope_scaling_type(gguf.RopeScalingType.LINEAR)
            writer.add_rope_scaling_factor(rope["factor"])
        if self._local_rope:
            writer.add_rope_freq_base_swa(self._local_rope["rope_theta"])
        if self.name in ("gemma2", "gemma3", "phi3"):
            writer.add_sliding_window(config.get("sliding_window") or 0)
        for name in ("attn_logit_softcapping", "final_logit_softcapping"):
            if config.get(name):
                getattr(writer, f"add_{name}")(config[name])
        if self.name == "qwen35":
            writer.add_rope_dimension_sections([*rope.get("mrope_section", (11, 11, 10)), 0][:4])
            writer.add_full_attention_interval(config["layer_types"].index("full_attention") + 1)
            writer.add_ssm_conv_kernel(config["linear_conv_kernel_dim"])
            writer.add_ssm_state_size(config["linear_key_head_dim"])
            writer.add_ssm_group_count(config["linear_num_key_heads"])
            writer.add_ssm_time_step_rank(config["linear_num_value_heads"])
            writer.add_ssm_inner_size(config["linear_num_value_heads"] * config["linear_value_head_dim"])

    def weights(self, stored: Iterator[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
        is_tied = self.config.get("tie_word_embeddings")
        for name, tensor in stored:
            if not (UNUSED.search(name) or (is_tied and name.endswith("lm_head.weight"))):
                yield self.name_of(name), self._columns(name, self._rows(name, self._values(name, tensor)))
        if self._scaling == "llama3":
            yield "rope_freqs.weight", self._slowdowns()

    def adapters(self, stored: Iterator[tuple[str, Tensor]]) -> Iterator[tuple[str, Tensor]]:
        """Yield the adapters' tensors, named and arranged for llama.cpp.

        The change of a matrix is B times A, so B has its rows and A its columns.
        """
        for name, tensor in stored:
            if ".lora_" not in name:
                continue
            layer, _, side = name.removeprefix("base_model.model.").removesuffix(".weight").rpartition(".")
            arranged = self._columns if side == "lora_A" else self._rows
            yield f"{self.name_of(f'{layer}.weight')}.{side.lower()}", arranged(name, tensor)

    def name_of(self, name: str) -> str:
        plain = name.replace("language_model.", "").replace("dt_bias", "dt_proj.bias")
        if (found := self._names.get_name(plain, try_suffixes=(".weight", ".bias"))) is None:
            raise unsupported(f"the tensor `{name}`")
        return str(found)

    def _values(self, name: str, tensor: Tensor) -> Tensor:
        adds_one = self.name in ("gemma2", "gemma3", "qwen35") and "linear_attn." not in name
        if name.endswith("norm.weight") and adds_one:
            return tensor.float() + 1
        if name.endswith("A_log"):
            return -tensor.float().exp()
        if self.name == "gpt2" and re.search(r"\.c_\w+\.weight", name):
            return tensor.T
        return tensor[:, 0] if "conv1d" in name else tensor

    def _rows(self, name: str, tensor: Tensor) -> Tensor:
        if self.name in ("llama", "smollm3") and re.search(r"\.[qk]_proj\.", name):
            # transformers rotates a head's halves against each other, and llama.cpp its neighbouring values.
            return torch.unflatten(tensor, 0, (-1, 2, self._head // 2)).transpose(1, 2).flatten(0, 2)
        if re.search(r"linear_attn\.(in_proj_qkv|conv1d)", name):
            keys = 2 * self.config["linear_num_key_heads"] * self.config["linear_key_head_dim"]
            return torch.cat([tensor[:keys], self._dealt(tensor[keys:])])
        return self._dealt(tensor) if re.search(r"linear_attn\.(in_proj_|A_log|dt_bias)", name) else tensor

    def _columns(self, name: str, tensor: Tensor) -> Tensor:
        return self._dealt(tensor.T).T if "linear_attn.out_proj" in name else tensor

    def _dealt(self, tensor: Tensor) -> Tensor:
        """Reorder the value heads.

        llama.cpp wants the first value head of every key head, then the second of every one.
        """
        keys, values = self.config["linear_num_key_heads"], self.config["linear_num_value_heads"]
        return torch.unflatten(tensor, 0, (keys, values // keys, -1)).transpose(0, 1).flatten(0, 2)

    def _slowdowns(self) -> Tensor:
        """Llama 3.1 slows the rotations that make few turns within its original context."""
        rope = self._rope
        speeds = rope["rope_theta"] ** -(torch.arange(0, self._head, 2) / self._head)
        turns = speeds * rope["original_max_position_embeddings"] / math.tau
        kept = (turns - rope["low_freq_factor"]) / (rope["high_freq_factor"] - rope["low_freq_factor"])
        return torch.reciprocal(kept.clamp(0, 1) + (1 - kept.clamp(0, 1)) / rope["factor"])
