"""Images per second of a ring and of a parameter server, from one measured step and modelled links."""

from msgspec import Struct

from p2ptrain.planning import cost_model
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.scenario import Scenario
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import find

SYNTHETIC = "imagenet_synthetic"
"""This task has nothing to learn, so it is measured in images per second rather than by its loss."""

STEP_S = 0.1

MEASURE_S = 10.0


class ImageThroughput(Struct, frozen=True):
    """Images per second with an exchange after every step, by method and for each swarm size in `peers`.

    `step_s` is measured unless the user gives it. Exchange times come from `planning/cost_model.py`.
    """

    model: str
    device: str
    step_s: float
    batch_size: int
    weights_bytes: int
    peers: list[int]
    images_per_s: dict[str, list[float]]


def throughput(scenario: Scenario, peers: list[int], step_s: float | None) -> ImageThroughput:
    from p2ptrain.trainer.solo import measure

    settings, faults = scenario.manifest.task_config, scenario.faults
    cfg = find(SYNTHETIC).configure(settings)
    profile = measure(Setup(task=SYNTHETIC, task_config=settings), STEP_S if step_s else MEASURE_S)
    step_s, size = step_s or profile.step_s, profile.weights_bytes
    rates = images_per_s(step_s, size, cfg.batch_size, peers, faults)
    return ImageThroughput(cfg.model, profile.device, step_s, cfg.batch_size, size, peers, rates)


def images_per_s(
    step_s: float, weights_bytes: int, batch_size: int, peers: list[int], network: Faults
) -> dict[str, list[float]]:
    """Return the images per second of each method, for each swarm size."""
    bandwidth = network.upload or float("inf")
    rates: dict[str, list[float]] = {}
    for count in peers:
        swarm = cost_model.SwarmSpec(
            weights_bytes=weights_bytes,
            peers=count,
            up=bandwidth,
            down=bandwidth,
            latency_s=network.latency_s,
            step_s=step_s,
        )
        rounds = {
            "ideal": step_s,
            "ring": cost_model.ring(swarm).round_s,
            "server, synchronous": cost_model.parameter_server(swarm).round_s,
            "server, asynchronous": cost_model.parameter_server(swarm, waits=False).round_s,
        }
        for name, round_s in rounds.items():
            rates.setdefault(name, []).append(count * batch_size / round_s)
    return rates
