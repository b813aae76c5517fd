"""Loads a pretrained language model in a form that fits the device, and exports it."""

import math
import re
import warnings
from functools import lru_cache
from pathlib import Path
from typing import Any

import safetensors
import torch
from torch import Tensor, nn

from p2ptrain.data import base_model
from p2ptrain.data.base_config import config_of, tokenizer_settings
from p2ptrain.data.own_files import PretrainedConfig
from p2ptrain.data.sources.reading_report import notify
from p2ptrain.data.tokens.corpus import read_tokenizer
from p2ptrain.data.tokens.extension import NewTokens
from p2ptrain.models import new_tokens, token_rows, widened
from p2ptrain.models.gpt import SCALE_SIZE, SIZES, LlamaSize
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.types import clean
from p2ptrain.trainer import export_files, older_libraries, room
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.room import Room

F32_BYTES_MAX = 10**9
"""A base model with smaller files is always float32. A larger one has the type that the device uses."""

CPU_F32_BYTES_MAX = 4 * 10**9
"""A CPU keeps a base in 16 bits that would take more than this in float32; see `widened.py`."""

BASE_SHARE = 0.75
"""A base model that would take more than this share of the memory is quantised."""

ROUNDING = 1e-4


GENERATION_KEYS = ("bos_token_id", "eos_token_id", "pad_token_id", "repetition_penalty")
SAMPLING_KEYS = ("do_sample", "temperature", "top_k", "top_p")
"""What is taken from `generation_config.json`. Other keys can select code too."""


def context_max(folder: Path) -> int:
    """Return the most tokens that a model takes, or 0 if it does not say."""
    config = config_of(folder)
    config = config.get("text_config") or config
    return int(config.get("max_position_embeddings") or config.get("n_positions") or 0)


def own_size(folder: Path) -> LlamaSize | None:
    """Recognise a GPT that p2ptrain has exported, by its dimensions."""
    config = config_of(folder)
    shape = tuple(map(config.get, ("hidden_size", "num_hidden_layers", "intermediate_size", "bos_token_id")))
    for size in (*SIZES.values(), SCALE_SIZE):
        if config["model_type"] in ("llama", "qwen3") and shape == (size.width, size.layers, size.hidden, 0):
            return size._replace(context=context_max(folder))
    return None


def load(cfg: PretrainedConfig, rank: int, bits: int, new: NewTokens | None = None) -> Any:
    """Load the swarm's model. A `rank` above 0 freezes it and adds adapters to all linear layers.

    `bits` is 4 to quantise the frozen weights as in QLoRA (Dettmers 2023, arXiv 2305.14314), 16 not to, and 0
    to do so if they do not fit. The adapters are float32 in any case, so members can differ in this.

    Raises:
        ConfigError: a library is missing, or transformers does not support the architecture.
    """
    here, is_large = room.current(), bool(rank) and cfg.base_bytes > F32_BYTES_MAX
    dtype = here.dtype if is_large else torch.float32
    values = _count_values(base_model.folder_of(cfg))
    is_widened = is_large and here.device.type == "cpu" and dtype == torch.float32
    is_widened &= 4 * values > CPU_F32_BYTES_MAX and stored_dtype(cfg) != dtype
    size_bytes = values * (2 if is_widened else dtype.itemsize)
    if rank and not bits and size_bytes > BASE_SHARE * here.memory_bytes:
        notify(f"the base model is held in 4 bits, because {size_bytes / 1e9:.1f} GB would not fit")
        bits = 4
    with torch.random.fork_rng(devices=[]):  # the adapters start alike however the base is loaded
        if bits == 4:
            net = _base(cfg, dtype, here, new)
        elif is_widened:
            net = _base(cfg, stored_dtype(cfg), new=new)
            widened.widen(net)
        else:
            net = _base(cfg, dtype, new=new)
    if is_large:
        _restore_buffer_types(net, stored_dtype(cfg))
    net.has_plain_head = has_plain_head(net)
    net.separates_examples = bool(getattr(cfg, "form", "")) and _separates_examples(net)
    net.takes_masks = net.separates_examples and _takes_masks(net)
    return with_adapters(net, cfg, rank) if rank else net


def _count_values(folder: Path) -> int:
    count = 0
    for path in folder.glob("*.safetensors"):
        with safetensors.safe_open(path, framework="pt") as file:
            count += sum(math.prod(file.get_slice(name).get_shape()) for name in file.keys())  # noqa: SIM118
    return count


def stored_dtype(cfg: PretrainedConfig) -> torch.dtype:
    settings = config_of(base_model.folder_of(cfg))
    name = settings.get("dtype") or settings.get("torch_dtype")
    return torch.bfloat16 if name == "bfloat16" else torch.float16 if name == "float16" else torch.float32


def _config(folder: Path, own_head: bool) -> Any:
    transformers, settings = require("transformers"), config_of(folder)
    if own_head:
        for part in (settings, settings.get("text_config") or {}):
            part["tie_word_embeddings"] = False
    if settings["model_type"] not in transformers.CONFIG_MAPPING:
        raise ConfigError(
            f"transformers lacks `{clean(str(settings['model_type']))}`, and a model's own code is never run",
            "update transformers, or choose another model",
        )
    return transformers.CONFIG_MAPPING[settings["model_type"]].from_dict(settings)


def skeleton(folder: Path, own_head: bool = False) -> Any:
    """Build a model whose tensors have shapes and no values. The folder needs no weights."""
    transformers, config = require("transformers"), _config(folder, own_head)
    model_class = transformers.MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    # Of some multimodal models only the text model is built, and transformers 5.3 does not pick its config.
    if model_class is not None and model_class.config_class is type(config.get_text_config()):
        config = config.get_text_config()
    with torch.device("meta"):
        return transformers.AutoModelForCausalLM.from_config(config, trust_remote_code=False)


def _base(
    cfg: PretrainedConfig, dtype: torch.dtype, quantised_in: Room | None = None, new: NewTokens | None = None
) -> Any:
    return prepared(read_base(cfg, dtype, quantised_in)[0], cfg, new)


def read_base(
    cfg: PretrainedConfig, dtype: torch.dtype, quantised_in: Room | None = None, **options: Any
) -> tuple[Any, dict[str, Any]]:
    """Return the model as transformers loads it with these options, and its report on the tensors."""
    folder, transformers = base_model.folder_of(cfg), require("transformers")
    if quantised_in is not None:
        require("bitsandbytes")
        options["device_map"] = {"": quantised_in.device}  # it is quantised on its way there
        options["quantization_config"] = transformers.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype=quantised_in.dtype,
        )
    if stored := base_model.read_json(folder / base_model.GENERATION):
        known = {name: stored[name] for name in GENERATION_KEYS if name in stored}
        known |= {name: stored[name] for name in SAMPLING_KEYS if name in stored and stored.get("do_sample")}
        options["generation_config"] = transformers.GenerationConfig(**known)
    transformers.logging.disable_progress_bar()
    net, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder,
        config=_config(folder, getattr(cfg, "own_head", False)),
        output_loading_info=True,
        dtype=dtype,
        use_safetensors=True,
        trust_remote_code=False,
        local_files_only=True,
        **options,
    )
    for module in net.modules():
        # With such a CPU, bitsandbytes 0.51 repacks a layer at its first evaluation, for inference only.
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    return net, report


def prepared(net: Any, cfg: PretrainedConfig, new: NewTokens | None) -> Any:
    """Give a base its new tokens, and freeze what text never reaches."""
    net.new_tokens = new
    if new is not None:
        new_tokens.add(net, new)
    if "text_config" in config_of(base_model.folder_of(cfg)):  # it has parts that see or hear
        used = {*net.get_decoder().parameters(), *net.get_output_embeddings().parameters()}
        for parameter in set(net.parameters()) - used:
            parameter.requires_grad_(False)
    table, head = token_rows.tables(net)
    if head is not None and head.weight is not table.weight:  # a config may call it tied all the same
        net.config.tie_word_embeddings = net.config.get_text_config().tie_word_embeddings = False
    net.name_or_path = net.config.name_or_path = cfg.model
    return net


def _restore_buffer_types(net: nn.Module, stored: torch.dtype) -> None:
    """Give saved buffers the type that they were stored in.

    Only float32 buffers are exchanged, so their type must not depend on the member.
    """
    saved = {id(one) for one in net.state_dict(keep_vars=True).values()}
    for module in net.modules():
        for name, buffer in module._buffers.items():
            if buffer is not None and id(buffer) in saved and buffer.is_floating_point():
                module._buffers[name] = buffer.to(stored)


def _probe(net: Any, tokens: list[int]) -> dict[str, Any]:
    return {"inputs_embeds": net.get_input_embeddings().weight[tokens][None], "use_cache": False}


@torch.no_grad()
def has_plain_head(net: Any) -> bool:
    """Return whether the logits are the output layer's matrix product, without a bias, scale or cap."""
    given, head = _probe(net, [3, 4]), net.get_output_embeddings()
    if type(head) is not nn.Linear or head.bias is not None:
        return False
    try:
        return torch.equal(head(net.get_decoder()(**given).last_hidden_state), net(**given).logits)
    except AttributeError, TypeError, ValueError, RuntimeError:  # its parts are arranged otherwise
        return False


@torch.no_grad()
def _separates_examples(net: Any) -> bool:
    """Return whether positions that start again hide what came before. Recurrent layers ignore them."""
    positions = torch.tensor([[0, 1, 0, 1]], device=net.device)
    try:
        one, other = (net(**_probe(net, [at, at + 1, 5, 6]), position_ids=positions) for at in (7, 9))
    except TypeError, ValueError, RuntimeError:
        return False
    return torch.equal(one.logits[0, 2:], other.logits[0, 2:])


@torch.no_grad()
def _takes_masks(net: Any) -> bool:
    """Return whether a mask over all pairs of tokens decides alone what each one sees."""
    if getattr(net.config.get_text_config(), "sliding_window", None):
        return False
    sees = torch.tensor([[1, 0, 0], [1, 1, 0], [1, 0, 1]], device=net.device)
    mask = ((1 - sees) * torch.finfo(net.dtype).min).to(net.dtype)[None, None]
    positions = torch.tensor([[0, 1, 1]], device=net.device)
    try:
        masked = net(**_probe(net, [5, 7, 6]), position_ids=positions, attention_mask=mask).logits[0, -1]
    except TypeError, ValueError, RuntimeError, IndexError:
        return False
    plain = net(**_probe(net, [5, 6])).logits[0, -1]
    return bool((masked - plain).norm() <= ROUNDING * plain.norm())


def hidden_states(net: Any, tokens: Tensor, **options: Tensor) -> Tensor:
    """Return the output layer's input, of shape (examples, tokens, width)."""
    states: Tensor = net.get_decoder()(input_ids=tokens, use_cache=False, **options).last_hidden_state
    return states


def with_adapters(net: Any, cfg: PretrainedConfig, rank: int) -> Any:
    """Freeze a prepared base, add adapters, and let it learn its new tokens and marks."""
    peft = require("peft")
    lora = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", task_type="CAUSAL_LM")
    if hasattr(net.config, "text_config"):
        decoder = next(name for name, one in net.named_modules() if one is net.get_decoder())
        lora.exclude_modules = rf"(?!{re.escape(decoder)}\.).*"
    with warnings.catch_warnings(action="ignore"):  # peft warns when it adjusts to GPT-2's layers
        adapted = peft.get_peft_model(net, lora, revision=cfg.revision or None)
    new = range(net.new_tokens.first, net.new_tokens.ids.stop) if net.new_tokens else ()
    if ids := [*new, *getattr(cfg, "mark_ids", ())]:
        token_rows.train_beside_adapters(net, ids)
    return adapted


@lru_cache(maxsize=2)
def tokenizer_of(folder: Path) -> Any:
    """Return the model's tokeniser, wrapped for transformers."""
    inner = read_tokenizer(folder / "tokenizer.json")
    return require("transformers").PreTrainedTokenizerFast(
        tokenizer_object=inner, **tokenizer_settings(folder)
    )


def export(net: Any, cfg: PretrainedConfig, form: str, folder: Path) -> None:
    """Write the adapters, or the whole model. The latter may merge the adapters into `net`."""
    has_adapters = hasattr(net, "merge_and_unload")
    export_files.check_form(form, "transformers", *(["peft"] if has_adapters else []))
    if form == "peft":
        if not cfg.revision:  # the base model is not on the hub, so point peft to the local copy
            net.active_peft_config.base_model_name_or_path = str(base_model.folder_of(cfg))
        net.save_pretrained(folder, save_embedding_layers=False)
        token_rows.add_to_adapters(net, folder)
        return
    whole = _merged(net, cfg) if has_adapters else net
    if form == export_files.STATE_DICT:
        export_files.write_weights(whole.state_dict(), folder)
    else:
        whole.save_pretrained(folder)
        older_libraries.add_settings(folder, config_of(base_model.folder_of(cfg)))


def _merged(net: Any, cfg: PretrainedConfig) -> Any:
    """Add the adapters to the original weights, whatever form those had in this member's training."""
    dtype = stored_dtype(cfg) if cfg.base_bytes > F32_BYTES_MAX else torch.float32
    if getattr(net, "is_loaded_in_4bit", False) or net.dtype not in (dtype, torch.float32):  # it was rounded
        adapters = {name: one.detach() for name, one in net.named_parameters() if one.requires_grad}
        net = with_adapters(_base(cfg, dtype, new=net.new_tokens), cfg, net.active_peft_config.r)
        net.load_state_dict(adapters, strict=False)
    token_rows.merge(net)
    is_wider = net.dtype != dtype
    whole = net.merge_and_unload()
    return whole.to(dtype) if is_wider else whole
