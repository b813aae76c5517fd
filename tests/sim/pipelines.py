"""Sets up simulated pipelines, and reads their plans."""

from p2ptrain.protocol.effects import Send
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.conformance import SimSwarm
from p2ptrain.sim.faults import Faults
from p2ptrain.sim.host import Host
from p2ptrain.sim.scenario import Scenario
from p2ptrain.strategies.pipeline.protocol import Round
from tests.helpers import only

STEPS = 100


def swarm(peers: int, *, steps: int = STEPS, faults: Faults | None = None, **config: object) -> SimSwarm:
    manifest = Manifest(name="t", task="toy", strategy="pipeline", steps=steps, strategy_config=config)
    return SimSwarm(
        Scenario(manifest=manifest, peers=peers, faults=faults or Faults(), for_s=0.0, step_s=0.1)
    )


def plans(them: SimSwarm) -> list[Round]:
    """Return a list that collects the announced rounds."""
    made: list[Round] = []

    def look(host: Host, _: float) -> None:
        for send in only(Send, host.effects):
            if isinstance(send.message, Round) and send.message not in made:
                made.append(send.message)

    them.world.observers.append(look)
    return made
