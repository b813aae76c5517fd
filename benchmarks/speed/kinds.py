"""The kinds of data: how p2ptrain is told to train on each, and which script does that instead."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.speed.inputs import TARGET, Inputs

CHAT_MODEL, PICTURE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct", "timm/resnet18.a1_in1k"


@dataclass(frozen=True)
class Kind:
    """`script` is a module in `plain/`, and `given` its first arguments. `small` is for training."""

    name: str
    small: int
    unit: str
    make: Callable[[Inputs, int, int], Path]
    task: str
    settings: tuple[str, ...]
    instead: str
    script: str
    given: tuple[object, ...] = ()
    model: str = ""

    def options(self, inputs: Inputs, size: int) -> list[str]:
        """Return the options of `start` and `advise`. The input is written and the model fetched now."""
        named = [f"model={fetched(self.model)}"] if self.model else []
        return [f"--data={self.make(inputs, size, 0)}", *(f"--set={one}" for one in (*self.settings, *named))]


@cache
def fetched(model: str) -> str:
    snapshot_download(model, allow_patterns=["*.json", "*.safetensors", "*.txt"])
    return model


TEXT = Kind(
    "text", 2000, "kB of text", Inputs.text, "text", ("size=1m", "batch_size=16"), "tokenizers, torch", "text"
)
CHATS = Kind(
    "chats",
    100,
    "chats",
    Inputs.chats,
    "text",
    ("lora=8", "batch_size=4"),
    "TRL, peft",
    "chats",
    (CHAT_MODEL,),
    CHAT_MODEL,
)
LORA = replace(CHATS, name="lora", settings=(*CHATS.settings, "rehearse=false"))
TABLE = Kind("table", 20_000, "rows", Inputs.table, "table", (f"target={TARGET}",), "pandas, torch", "table")
PICTURES = Kind(
    "pictures",
    1000,
    "pictures",
    Inputs.pictures,
    "pictures",
    ("size=32",),
    "Pillow, torch",
    "pictures",
    ("", 32),
)
TUNED = Kind(
    "timm",
    1000,
    "pictures",
    Inputs.pictures,
    "pictures",
    ("size=64", "head=trained"),
    "timm",
    "pictures",
    (PICTURE_MODEL, 64),
    PICTURE_MODEL,
)
PHOTOS = Kind(
    "photos",
    12,
    "photos",
    Inputs.photos,
    "pictures",
    ("size=224", "freeze=true"),
    "timm",
    "pictures",
    (PICTURE_MODEL, 224),
    PICTURE_MODEL,
)
