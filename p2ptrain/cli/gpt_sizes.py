"""`advise text`: which GPT fits which card, and how long a round takes."""

from msgspec import Struct

from p2ptrain.cli.output import human_bytes, lasting, table
from p2ptrain.protocol.limits import GIB
from p2ptrain.protocol.types import Seconds
from p2ptrain.strategies.gossip.config import USUAL_STEPS
from p2ptrain.tasks.models.gpt import SIZES, Llama
from p2ptrain.tasks.text import Config
from p2ptrain.trainer.device import choose_all, seconds_of
from p2ptrain.trainer.training.micro_batches import EXAMPLES_MIN

CARDS_GB = (4, 8, 12, 16)


class Estimate(Struct, frozen=True):
    """card_gb: the smallest that it fits. train_s: a round's steps here. send_s: its weights, in int8."""

    size: str
    parameters: int
    memory_bytes: int
    card_gb: int
    train_s: Seconds
    send_s: Seconds


def estimate(device: str, line: float) -> list[Estimate]:
    """Time one size here, and scale that to the others. line: bytes a second."""
    import torch

    place, batch = choose_all(device)[0], Config().batch_size
    timed = SIZES["5m" if place.type == "cpu" else "40m"]
    net, tokens = Llama(timed).to(place), torch.zeros(4, timed.context, dtype=torch.int64, device=place)
    unit_s = seconds_of(lambda: net(tokens).mean().backward()) / (tokens.numel() * timed.parameters)
    found = []
    for name, size in SIZES.items():
        memory = size.memory_bytes(EXAMPLES_MIN)
        card = next(one for one in CARDS_GB if memory <= one * GIB)
        train_s = USUAL_STEPS * batch * size.context * size.parameters * unit_s
        found.append(Estimate(name, size.parameters, memory, card, train_s, size.parameters / line))
    return found


def show(estimates: list[Estimate]) -> str:
    """Return a table for people."""
    rows = [
        [
            one.size,
            f"{one.parameters:,}",
            human_bytes(one.memory_bytes),
            *("yes" if one.card_gb <= card else "no" for card in CARDS_GB[:3]),
            lasting(one.send_s),
            lasting(max(one.train_s, one.send_s)),
        ]
        for one in estimates
    ]
    head = ["SIZE", "PARAMETERS", "MEMORY", "4 GB", "8 GB", "12 GB", "SENDING", "ROUND"]
    return (
        f"{table([head, *rows], right=' rrrrrrr')}\n\n"
        f"Estimates. A round is {USUAL_STEPS} steps on this device; weights are sent meanwhile.\n"
        "begin: p2ptrain start --task text --data FILE --set size=SIZE"
    )
