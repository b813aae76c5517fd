"""What a slow member costs a fast one: `python -m benchmarks.simulated.roles`."""

from benchmarks.store import store
from lab.sim.paced_swarms import swarm
from lab.sim.role_swarms import STEP_S, pace, with_roles, without_roles
from p2ptrain.node.roles import WAITING

if __name__ == "__main__":
    for name in ("gossip", *WAITING):
        for peers, times, parts in ((2, 10, 1), (4, 2, 1), (4, 4, 1), (4, 20, 1), (4, 4, 4)):
            absent = pace(swarm(name, peers - 1, step_s=STEP_S), 500, 1000)
            both = [make(name, times, peers, parts=parts) for make in (without_roles, with_roles)]
            before, after = (pace(one, 500, 1000) for one in both)
            case = {"strategy": name, "peers": peers, "slowdown": times, "parts": parts}
            store({**case, "without_the_slow_one": absent, "without_roles": before, "with_roles": after})
