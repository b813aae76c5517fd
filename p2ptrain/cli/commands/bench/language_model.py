"""Runs the benchmark of a language model for `bench train --task text`."""

import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2ptrain.cli.common.options import parse_settings
from p2ptrain.operations.frontend import Activity

if TYPE_CHECKING:
    from p2ptrain.bench.text import TextBenchmark


def measure_text(settings: tuple[str, ...], options: dict[str, Any], activity: Activity) -> TextBenchmark:
    """Measure with these fields of `TextWorkload`. Those that are None or missing suit the device."""
    from p2ptrain.bench.text import STEPS, TextWorkload, measure
    from p2ptrain.trainer.device import choose

    on_gpu = choose(options["device"]).type != "cpu"
    if not {"size", "model"} & parse_settings(settings).keys():
        settings = (f"size={'125m' if on_gpu else '5m'}", *settings)
    usual: dict[str, Any] = {
        "data": None,
        "strategy": None,
        "members": 1 if on_gpu else 2,
        "precision": "auto",
        "steps": STEPS,
        "no_compile": False,
    }
    given = {name: value for name, value in options.items() if value is not None}
    workload = TextWorkload(settings=settings, **usual | given)
    with tempfile.TemporaryDirectory(prefix="p2ptrain-bench-") as folder:
        return measure(Path(folder), workload, lambda what: setattr(activity, "what", what))
