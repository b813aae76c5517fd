"""Runs a simulated swarm with and without roles, and measures its pace."""

from lab.sim.paced_swarms import swarm
from p2ptrain.node.roles import Circumstances

STEP_S = 0.2


def with_roles(strategy="gossip", slow=20, peers=3, step_s=STEP_S, **agreed):
    """Slow down peer 1, and apply every peer's role as its daemon would."""
    them = swarm(strategy, peers, step_s=step_s, **agreed)
    them.slow, them.given, them.changes = them.hosts[1], Circumstances(), []
    them.slow.step_s *= slow

    def update():
        them.world.after(10, update)
        for host in (host for host in them.hosts if host.alive and host.node.state != "finished"):
            roles = host.node.roles
            role, before = roles.role, roles.assignment
            roles.update(them.world.now, them.given if host is them.slow else Circumstances())
            host.feed(roles.assignment)
            them.changes += [(host.number, roles.role)] * (roles.role != role)
            if roles.assignment.trains != before.trains:
                host.lose_trainer("a new role", 2.0)

    them.world.after(10, update)
    them.world.run(1)
    return them


def pace(them, since=400, until=600):
    """Return the share of its possible steps that a fast peer takes."""
    them.world.run(since)
    before = them.hosts[0].learner.step
    them.world.run(until)
    return (them.hosts[0].learner.step - before) * STEP_S / (until - since)


def without_roles(*arguments, **agreed):
    them = with_roles(*arguments, **agreed)
    them.given = Circumstances("trainer")
    return them
