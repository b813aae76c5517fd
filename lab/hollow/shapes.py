"""The dimensions of some open models, with tied embeddings."""

KEYS = (
    "model_type",
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "vocab_size",
)
SHAPES = {
    "SmolLM2-135M": ("llama", 576, 1536, 30, 9, 3, 64, 49152),
    "SmolLM2-360M": ("llama", 960, 2560, 32, 15, 5, 64, 49152),
    "SmolLM2-1.7B": ("llama", 2048, 8192, 24, 32, 32, 64, 49152),
    "Qwen3-0.6B": ("qwen3", 1024, 3072, 28, 16, 8, 128, 151936),
    "Qwen3-1.7B": ("qwen3", 2048, 6144, 28, 16, 8, 128, 151936),
    "Qwen3-8B": ("qwen3", 4096, 12288, 36, 32, 8, 128, 151936),
}


def config_json(name):
    return dict(zip(KEYS, SHAPES[name], strict=True)) | {"tie_word_embeddings": True}
