"""The names that are meant for users' programs. docs/reference/API.md describes them.

`p2ptrain.hf.Swarm` and `p2ptrain.lightning.Swarm` belong here too, but need their libraries.
"""

from p2ptrain.attached.attaching import attach
from p2ptrain.attached.member import Attached
from p2ptrain.control.api import Status
from p2ptrain.control.client import Client
from p2ptrain.coordination.contract import Context, Learned, PeerMessage
from p2ptrain.coordination.progress import Progress
from p2ptrain.protocol import effects, inputs
from p2ptrain.protocol.errors import ConfigError, ControlError, ManifestError, P2PTrainError
from p2ptrain.protocol.messages import Message
from p2ptrain.protocol.traits import Traits
from p2ptrain.protocol.types import OWN, Slot
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task
from p2ptrain.trainer.weights.importing import load_weights

__all__ = [
    "OWN",
    "Attached",
    "Client",
    "ConfigError",
    "Context",
    "ControlError",
    "Learned",
    "ManifestError",
    "Message",
    "P2PTrainError",
    "PeerMessage",
    "Progress",
    "Recipe",
    "Slot",
    "Status",
    "Task",
    "Traits",
    "attach",
    "effects",
    "inputs",
    "load_weights",
]
