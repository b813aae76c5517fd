"""Tells the edition of an exported file, which has no swarm to say it."""

from contextlib import suppress
from pathlib import Path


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
