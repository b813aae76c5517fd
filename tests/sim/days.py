"""Sets up short runs of `benchmarks.days`, looks into their members, and makes some of those misbehave.

`timetable.py` has the words for visits and mishaps.
"""

from msgspec.structs import replace

from lab.days import books
from lab.days.learner import RUINED_AT
from lab.days.run import Run, Settings
from p2ptrain.protocol import effects
from p2ptrain.sim.faults import Poison
from p2ptrain.sim.history_checks import engine_of
from p2ptrain.strategies.diloco.messages import HistoryResult, Objection
from tests.sim.timetable import FOUNDER, computes_nan

SETBACKS = "diverged", "found_spoilt", "rolled_back", "overruled", "gpu_stopped", "left_history"

NEVER = computes_nan(FOUNDER, hours=(99, 100))
"""Any mishap lets the weights be damaged."""


def days(visits, **settings):
    return Run(Settings(visits=",".join(visits), **settings))


def view(host):
    return host.node.view(host.world.now)


def requests(host, kind):
    """Return a list that collects a host's effects of one kind from now on."""
    found = []
    host.world.observers.append(
        lambda one, _: one is host and found.extend(it for it in one.effects if isinstance(it, kind))
    )
    return found


def leader(run):
    engines = {host: engine_of(host) for host in run.world.hosts.values() if host.alive}
    (found,) = [host for host, engine in engines.items() if engine and engine.following.leader.is_active]
    return found


def make_liar(host):
    host.lies = True
    host.world.faults = replace(host.world.faults, role="contributor")  # quietly
    return host


def send_untrained(host, poison=Poison.MINUS, role="contributor"):
    """Have a member send something else in place of its updates, and with `both` of its means too."""
    make_liar(host).learner.poison, host.learner.lies_as = poison, role
    return host


def alter(host, kind, change):
    send = host.world.handlers[effects.Send]

    def altered(one, effect):
        if one is host and isinstance(effect.message, kind):
            effect = replace(effect, message=replace(effect.message, **change(effect.message)))
        send(one, effect)

    make_liar(host).world.handlers[effects.Send] = altered


def overlooks_faults(host):
    """Until its next start, it neither leaves the rounds, goes back nor objects."""
    host.node.strategy._run._recovery._measure = lambda: None
    return host


def claim(host, work, parent=None, ended=0):
    """Have a member pass its copy of the weights off as having this work, and stand by that."""
    engine = engine_of(make_liar(host))
    engine._offers.on_verdict = lambda *_: None
    engine.following.branch_from(parent or engine.member.label, work, ended)


def late_run(visits, mishaps=NEVER, **settings):
    """Return a run that is so far on that the loss hardly falls."""
    return days(visits, done=6e9, plan="alone", mishaps=mishaps, **settings)


def small_run(visits, **settings):
    """Return a run whose server keeps a snapshot every five minutes."""
    return days(visits, parameters=20e6, step_s=(6.0,), **settings)


def private(run):
    """Make it a swarm that was never open to anyone, so that all have standing."""
    for host in run.world.hosts.values():
        host.settings[0] = replace(host.settings[0], is_private=True)
        if host.alive:
            host.feed(host.settings[0])
    return run


def count(host, event):
    return host.note_counts.get(event, 0)


def catalogue(host):
    return engine_of(host).member.catalogue


def damage(host):
    return host.learner._damage(host.learner.own)


def raise_loss(host, share):
    host.learner.own[:] += RUINED_AT * share**0.5 * host.learner._harmful


def raise_later_losses(run, share):
    """Raise the loss of the present weights and of later ones, local and shared alike.

    Damage to their values would be enlarged by the outer step.
    """
    model = run.server.learner._model
    usual, so_far = model.loss, model.done + 0.9 * books.count(run.model)
    model.loss = lambda batches: usual(batches) * (1 + share if batches > so_far else 1.0)


def spoil(host):
    """Its steps ruin the weights within minutes, and it does not notice."""
    overlooks_faults(host).learner.harm = 1.0


def standing(host):
    return engine_of(host).member.campaign_work


def send(host, to, message):
    host.world.handlers[effects.Send](host, effects.Send(to.peer, message))


def objection_to(host, loss=None):
    label = engine_of(host).member.label
    return HistoryResult(host.peer, False, 0, Objection(label.terms[-1].id, label.position.round, loss))


def order(run, kept):
    """Order a rollback as the founder does, with the time as its number."""
    number = int(run.world.now + run.members[0].node.context.shared_state.brief.clock_s)
    for host in run.world.hosts.values():
        host.settings[0] = replace(host.settings[0], restore=(number, kept.digest))
        host.feed(host.settings[0])
