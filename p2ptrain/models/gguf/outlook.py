"""Says before a run whether Ollama will be able to run its result. Needs no weights."""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from p2ptrain.data import base_model, vocabulary
from p2ptrain.data.config import Config
from p2ptrain.models import pretrained
from p2ptrain.models.gguf import modelfile
from p2ptrain.models.gguf.architectures import Architecture
from p2ptrain.models.gguf.vocabulary import Vocabulary
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.trainer.export_files import write_json

YES = "runs in Ollama, llama.cpp and transformers"
NEWER = "runs in Ollama 0.30 or newer, llama.cpp and transformers"
NO = "runs in transformers, but not in Ollama"


def of(cfg: Config) -> str:
    """Convert a model's description as `export` would, and return one of the phrases above."""
    if not cfg.model:
        return NEWER
    net = pretrained.skeleton(base_model.folder_of(cfg))
    try:
        architecture = Architecture(net.config.to_dict())
        list(architecture.weights(iter(net.state_dict().items())))
        with TemporaryDirectory() as folder:
            shutil.copyfile(vocabulary.tokenizer_file(cfg), Path(folder, "tokenizer.json"))
            write_json(vocabulary.settings(cfg), Path(folder, "tokenizer_config.json"))
            needs_newer = modelfile.version_note(architecture.name, Vocabulary(Path(folder), []))
    except ConfigError as error:
        return f"{NO}: {error.message}"
    return NEWER if needs_newer else YES
