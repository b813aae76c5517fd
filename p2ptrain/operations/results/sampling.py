"""Gets answers from a model that is being trained, or that belongs to a script."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from p2ptrain.display import scores
from p2ptrain.home.home import Home
from p2ptrain.operations.frontend import waiting, warn
from p2ptrain.operations.home import connect, daemon_status
from p2ptrain.operations.results.choosing import local_model
from p2ptrain.operations.results.models import has_checkpoint, spare_device
from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.trainer.process.messages import Setup

if TYPE_CHECKING:
    from p2ptrain.home.swarms import SwarmFolder
    from p2ptrain.trainer.result import TrainedModel

Sampler = Callable[[str], str]


def at_temperature(sample: Sampler, temperature: float | None) -> Sampler:
    """Have a model that is loaded in this process write at a temperature. None is the usual one."""
    from p2ptrain.trainer.sampling import chosen_temperature

    def sample_so(prompt: str) -> str:
        with chosen_temperature.set(temperature):
            return sample(prompt)

    return sample_so


def trains_text(home: Home, folder: SwarmFolder) -> bool:
    manifest = folder.manifest()
    return manifest.task == "text" and manifest.reads_files and daemon_status(home, folder) is not None


def running_sampler(
    home: Home, folder: SwarmFolder, device: str, temperature: float | None = None
) -> Sampler:
    """Let the trainer answer between two steps. If it cannot, or lacks the result, load that."""
    saved: TrainedModel | None = None

    def sample(prompt: str) -> str:
        nonlocal saved
        status = daemon_status(home, folder)
        if device == "auto" and saved is None and status is not None and scores.can_sample_result(status):
            try:
                return connect(home).sample(prompt, temperature).text
            except P2PTrainError as error:
                warn(f"using the last checkpoint, since the trainer did not answer: {error.message}")
        if saved is None:
            saved = local_model(home, folder, spare_device(home, device), saves=not has_checkpoint(folder))
        return at_temperature(saved.sample, temperature)(prompt)

    return sample


def loop_sampler(
    home: Home, folder: SwarmFolder, setup: Setup, temperature: float | None = None
) -> tuple[Sampler, bool]:
    """Return a sampler for the model of an attached training loop, and whether it is a language model.

    Raises:
        ConfigError: sampling needs the user's script, which is not running.
    """
    from p2ptrain.trainer.loop import result as loop_result
    from p2ptrain.trainer.loop.layout import read_layout

    layout = read_layout(setup)
    if layout.shows and daemon_status(home, folder):
        return lambda prompt: connect(home).sample(prompt, temperature).text, layout.talks
    if not layout.talks and layout.form != "timm":
        raise ConfigError(
            "this model can be tried only while its script is running",
            "pass `sample=function(net, prompt)` to `attach` or the callback (`tokenizer=` for transformers)",
        )
    with waiting("building the model"):
        net, tokenizer = loop_result.LoopResult(setup).rebuild()
    if layout.talks:
        from p2ptrain.trainer.sampling import generate_text

        return at_temperature(partial(generate_text, net, tokenizer), temperature), True
    from p2ptrain.models.classifying import classify_by_timm

    return lambda prompt: classify_by_timm(net, prompt), False
