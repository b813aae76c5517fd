"""Tells the edition of an exported file, which has no swarm to say it."""

from contextlib import suppress
from pathlib import Path

from p2ptrain.protocol.manifest import Settings


def with_edition(task: str, settings: Settings, weights: Path) -> Settings:
    """Return the settings with which a task can use a file. An edition that the user has typed stays."""
    if task == "table" and is_of_first_edition(weights):
        return {"edition": 1} | settings
    if task == "pictures" and settings.get("model"):  # the first edition crops otherwise
        return {"edition": edition_of_pictures(weights)} | settings
    return settings


def is_of_first_edition(weights: Path) -> bool:
    """Return whether a file has a table's network from before 0.5.0, which reads its numbers otherwise."""
    from p2ptrain.trainer.weights import importing

    return any(name.endswith("0.weight") for name in importing.read(weights, lambda _: None))


def edition_of_pictures(weights: Path) -> int:
    """Return the edition that a picture model's file names. Those from before 0.6.0 name none."""
    from safetensors import SafetensorError, safe_open

    with suppress(OSError, SafetensorError, ValueError), safe_open(weights, "pt") as file:
        return int((file.metadata() or {}).get("edition", 1))
    return 1
