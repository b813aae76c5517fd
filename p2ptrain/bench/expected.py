"""What the plan expects of a language model's step, to be set beside a measurement."""

from msgspec import Struct

from p2ptrain.display.formatting import human_bytes
from p2ptrain.planning.hardware import named_card
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest, read_settings
from p2ptrain.tasks import text


class Expected(Struct, frozen=True):
    """One estimate, and how the plan came to it. `gpu_bytes` is 0 if it does not say."""

    basis: str
    tokens_per_s: float
    gpu_bytes: int = 0

    def beside(self, tokens_per_s: float, memory_bytes: int) -> str:
        """Describe the estimate, and the measured figures as multiples of it."""
        speed = tokens_per_s / self.tokens_per_s
        line = f"the plan {self.basis}: {self.tokens_per_s:,.0f} tokens/s, measured {speed:.2f} times that"
        if self.gpu_bytes:
            line += (
                f"; {human_bytes(self.gpu_bytes)}, measured {memory_bytes / self.gpu_bytes:.2f} times that"
            )
        return line


def expected_of(manifest: Manifest) -> tuple[Expected, ...]:
    """Return the estimate of a swarm that was planned here, and that of `--gpu` with this GPU's name."""
    plan = manifest.plan
    if plan is None:
        return ()
    here = Expected("for this computer", manifest.step_tokens / plan.step_s, plan.gpu_bytes)
    cfg = read_settings(text.Config, manifest.task_config, "the task text")
    try:
        card = named_card(plan.device.partition(",")[0])
    except ConfigError:
        return (here,)
    if cfg.model:  # its shape is not among the settings
        return (here,)
    size = cfg.size_named(cfg.size)._replace(context=cfg.context)
    step_s = card.step_s(size, cfg.batch_size, cfg.optimizer)
    return here, Expected(f"for any {card.name}", manifest.step_tokens / step_s)
