"""What the plan expects of a language model's step, to be set beside a measurement."""

from msgspec import Struct

from p2ptrain.display.formatting import human_bytes
from p2ptrain.planning.footprint import of_gpt
from p2ptrain.planning.hardware import Hardware
from p2ptrain.protocol.manifest import Manifest, read_settings
from p2ptrain.tasks import text


class Expected(Struct, frozen=True):
    """One estimate, and how the plan came to it. `gpu_bytes` is 0 if it does not say."""

    basis: str
    tokens_per_s: float
    gpu_bytes: int = 0

    def __str__(self) -> str:
        memory = f"; {human_bytes(self.gpu_bytes)}" if self.gpu_bytes else ""
        return f"the plan {self.basis}: {self.tokens_per_s:,.0f} tokens/s{memory}"

    def beside(self, tokens_per_s: float, memory_bytes: int) -> str:
        """Describe the estimate, and the measured figures as multiples of it."""
        memory = f" and {memory_bytes / self.gpu_bytes:.2f}" if self.gpu_bytes else ""
        return f"{self}; measured {tokens_per_s / self.tokens_per_s:.2f}{memory} times that"


def expected_of(manifest: Manifest) -> tuple[Expected, ...]:
    """Return the estimate of a swarm that was planned on this computer."""
    plan = manifest.plan
    return (
        (Expected("for this computer", manifest.step_tokens / plan.step_s, plan.gpu_bytes),) if plan else ()
    )


def expected_on(hardware: Hardware, manifest: Manifest) -> tuple[Expected, ...]:
    """Return what the plan counts for a GPT from scratch, without a trial."""
    cfg = read_settings(text.Config, manifest.task_config, "the task text")
    if cfg.model:  # its shape is not among the settings
        return ()
    size = cfg.size_named(cfg.size)._replace(context=cfg.context)
    model = hardware.holding(of_gpt(size, cfg.optimizer, is_tied=cfg.tied))
    layout = hardware.layout(model, cfg.batch_size) if hardware.is_gpu else None
    basis = "for this computer" if hardware.is_here else f"for any {hardware.name}"
    step_s = hardware.step_s(size, cfg.batch_size, cfg.optimizer)
    return (Expected(basis, manifest.step_tokens / step_s, model.gpu_bytes(layout) if layout else 0),)
