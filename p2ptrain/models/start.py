"""What a stage takes over from the one before: its trained weights and its tokeniser."""

import safetensors
import safetensors.torch
import torch
from msgspec import Struct
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from p2ptrain.models import token_rows
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer import swarm_files


class Start(Struct, frozen=True):
    """References to swarm files. The setting `start` refers to this as JSON."""

    weights: str
    schema: str


def save(net: nn.Module, schema: str) -> str:
    """Return the setting `start`. Every member downloads the weights, so they are float16."""
    store = swarm_files.current()
    tensors = {
        name: one.detach().to("cpu", torch.float16).contiguous() for name, one in _trained(net).items()
    }
    tensors |= {name: one.to("cpu", copy=True) for name, one in _statistics(net).items()}
    return store.put_json(Start(store.put([safetensors.torch.save(tensors)]), schema))


def read(reference: str) -> Start:
    return swarm_files.current().get_json(reference, "the list of the last stage's files", Start)


@torch.no_grad()
def load_into(net: nn.Module, reference: str) -> None:
    """Load the last stage's weights into a model.

    Raises ManifestError if the weights do not fit, and ConfigError if they do not arrive.
    """
    path = swarm_files.current().get(read(reference).weights, "the weights of the last stage")
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            for name, whole in (_trained(net) | _statistics(net)).items():
                # A later stage may train further tokens, whose rows come last.
                has_rows = name.endswith(token_rows.PARAMETER)
                if has_rows and name not in file.keys():  # noqa: SIM118
                    continue
                stored = file.get_tensor(name)
                parameter = whole[: len(stored)] if has_rows and stored.ndim else whole
                if stored.shape != parameter.shape or not stored.isfinite().all():
                    raise ManifestError(f"the last stage's `{name}` does not fit, or is not finite")
                parameter.copy_(stored)
    except safetensors.SafetensorError as error:
        raise ManifestError(f"the weights of the last stage cannot be read: {error}") from None


def _trained(net: nn.Module) -> dict[str, nn.Parameter]:
    return {name: one for name, one in net.named_parameters() if one.requires_grad}


def _statistics(net: nn.Module) -> dict[str, torch.Tensor]:
    """Return those of batch norm, which can exceed the range of float16."""
    layers = [(name, one) for name, one in net.named_modules() if isinstance(one, _BatchNorm)]
    return {name: one for prefix, layer in layers for name, one in layer.named_buffers(prefix)}
