"""Third-party strategies: how they are loaded, and which bugs `strategy check` finds."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from lab.daemon.helpers import p2ptrain
from p2ptrain import strategies as built_in
from p2ptrain.node import strategies
from p2ptrain.node.strategies import check_known, load
from p2ptrain.protocol.effects import Adopt, Combine, Effect, Fetch, Note, Send, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.inputs import Combined
from p2ptrain.protocol.messages import Leave
from p2ptrain.sim.conformance import REQUIREMENTS, FailureReporter, NotMetError, SimSwarm, examine, scenario

EXAMPLES = Path(__file__).parents[2] / "examples"
EXAMPLE = "own_strategy:Strategy"


@pytest.fixture(autouse=True)
def here(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Run commands in the example's folder."""
    monkeypatch.chdir(EXAMPLES)
    monkeypatch.syspath_prepend(str(EXAMPLES))
    yield
    sys.modules.pop("own_strategy", None)


# -- finding ---------------------------------------------------------------------------------------


def test_a_strategy_is_found_by_module_class_or_entry_point(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(strategies, "installed", lambda: {"third-party": EXAMPLE})
    for reference in (EXAMPLE, "own_strategy:", "third-party"):
        check_known(reference)
        rules = load(reference)
        assert (rules.name, rules.build.__name__, rules.messages) == (reference, "Strategy", ())
    assert strategies.known() == sorted([*strategies.names(), "third-party"])


def test_entry_points_are_listed_without_importing_them(monkeypatch: pytest.MonkeyPatch) -> None:
    found = [SimpleNamespace(name="third-party", value="no.such:module")]
    monkeypatch.setattr(
        "importlib.metadata.entry_points", lambda group: found if "strategies" in group else []
    )
    assert strategies.installed() == {"third-party": "no.such:module"}
    with pytest.raises(ManifestError, match="`third-party` cannot be loaded: No module named 'no'"):
        load("third-party")


@pytest.mark.parametrize(
    ("reference", "said"),
    [
        ("gosip", "did you mean `gossip`"),
        ("qqqqq", ", ".join(strategies.names())),
        ("no.such:thing", "install the package"),
        ("own_strategy:Nothing", "install the package"),
        ("math:pi", "`math:pi` is a float, not a strategy"),
        ("json:dumps", "has no `Config`"),
        ("a b:c", "install the package"),
    ],
)
def test_an_invalid_reference_is_explained(reference: str, said: str) -> None:
    with pytest.raises(ManifestError, match=said):
        load(reference)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"Config": 3}, "`Config`"),
        ({"MESSAGES": [int]}, "`MESSAGES`"),
        ({"Strategy": object}, "a `Strategy` without `start`"),
    ],
)
def test_an_incomplete_module_is_explained(
    change: dict[str, Any], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    example = sys.modules[load(EXAMPLE).build.__module__]
    module = ModuleType("lacking")
    module.__dict__.update(
        {name: getattr(example, name) for name in ("Config", "MESSAGES", "Strategy")} | change
    )
    monkeypatch.setitem(sys.modules, "lacking", module)
    with pytest.raises(ManifestError, match=said):
        load("lacking:")


# -- checking --------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_the_example_meets_all_requirements() -> None:
    assert [fault for fault in examine(EXAMPLE) if fault[1]] == []


def test_the_example_is_short() -> None:
    assert len((EXAMPLES / "own_strategy.py").read_text(encoding="utf-8").splitlines()) < 80


def test_the_example_runs() -> None:
    words = ("simulate", "toy", "--strategy", EXAMPLE, "--peers", "16", "--seed", "1")
    result = p2ptrain(*words, "--json").json
    assert result["loss"] < result["alone_loss"]


Change = Callable[[Any, Any, list[Effect]], list[Effect]]
"""Takes the strategy, its context and the correct effects."""


def crash(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [effects[100]]


def never_finish(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if type(effect).__name__ != "Finish"]


def train_on(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [Train(effect.steps + 1) if isinstance(effect, Train) else effect for effect in effects]


def stay_alone(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return strategy.train(ctx) if any(isinstance(effect, Fetch) for effect in effects) else effects


def trust_all(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    offers = [offer for _, offer in ctx.reports.ranked(ctx.now, 1e9, ctx.me)]
    liar = next((one.report for one in ctx.reports.entries() if not ctx.trusts(one.report.sender)), None)
    if liar is None or liar.message.offer is None or not offers:
        return effects
    return [*effects, ctx.fetch(liar.sender, liar.message.offer)]


def take_unseen(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [
        Adopt("mixed", effect.terms[1][1]) if type(effect).__name__ == "Combine" else effect
        for effect in effects
    ]


def chatter(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [*effects, *(Send(peer, Leave("hello")) for peer in ctx.partners() for _ in range(9))]


def gamble(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    type(strategy).calls += 1  # remembered across runs, as a global generator is
    return stay_alone(strategy, ctx, effects) if type(strategy).calls % 7 == 0 else effects


def say_nothing(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if not (isinstance(effect, Note) and effect.event == "diverged")]


def wait_for_the_dead(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    some_are_gone = len(ctx.partners()) + 1 < len(ctx.membership.trainers)
    return never_finish(strategy, ctx, effects) if some_are_gone else effects


def stop_when_full(strategy: Any, ctx: Any, effects: list[Effect]) -> list[Effect]:
    return [] if strategy.failed else effects


@pytest.fixture
def broken(monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Return a factory that plants one bug in the example and returns its reference."""
    example = sys.modules[load(EXAMPLE).build.__module__]

    def make(change: Change, memory: bytes | None = None) -> str:
        class Broken(example.Strategy):  # type: ignore[misc, name-defined]
            failed = False
            calls = 0

            def handle(self, ctx: Any, event: Any) -> Any:
                self.failed = self.failed or type(event).__name__ == "LearnFailed"
                effects = super().handle(ctx, event)
                return change(self, ctx, effects) if effects else effects

            def memory(self) -> bytes:
                return super().memory() if memory is None else memory

        module = ModuleType("broken")
        module.__dict__.update(Config=example.Config, MESSAGES=(), Strategy=Broken)
        monkeypatch.setitem(sys.modules, "broken", module)
        return "broken:"

    return make


@pytest.mark.parametrize(
    ("change", "requirement", "said"),
    [
        (crash, "1, 2, 3 and 5", r"IndexError: .*line \d+ of .*test_own"),
        (never_finish, "1, 2, 3 and 5", "`Finish`"),
        (train_on, "planned steps", r"took 3\d\d steps"),
        (stay_alone, "together", "15 %"),
        (trust_all, "distrusted", "`ctx.trusts`"),
        (take_unseen, "together", "without evaluating"),
        (chatter, "budget", "messages a second, more than"),
        (gamble, "deterministic", "`ctx.rng`"),
        (say_nothing, "NaN", "diverged"),
        (wait_for_the_dead, "death", r"died after \d+ messages"),
        (stop_when_full, "full disk", "`Publish` fails after 0 times"),
    ],
)
def test_a_planted_bug_fails_its_requirement(
    broken: Callable[..., str], change: Change, requirement: str, said: str
) -> None:
    (wanted,) = [one for one in REQUIREMENTS if requirement in one.name]
    with pytest.raises(NotMetError, match=said), FailureReporter():
        wanted.try_(broken(change))


def test_oversized_memory_is_detected(broken: Callable[..., str]) -> None:
    (wanted,) = [one for one in REQUIREMENTS if "saved state" in one.name]
    with pytest.raises(NotMetError, match="`memory\\(\\)` is 100000 bytes"):
        wanted.try_(broken(lambda strategy, ctx, effects: effects, bytes(100_000)))


# -- commands --------------------------------------------------------------------------------------


def test_strategies_are_listed_and_shown() -> None:
    listed = p2ptrain("strategy", "list", "--json").json["strategies"]
    assert [one["name"] for one in listed] == strategies.names()
    assert "built in  Gossip" in p2ptrain("strategy", "list").out
    shown = p2ptrain("strategy", "show", EXAMPLE, "--json").json
    first = shown["settings"][0]
    assert (first["name"], first["range"], first["default"]) == ("round_steps", "any", 20)
    assert "steps" in first["meaning"]
    gossip = p2ptrain("strategy", "show", "gossip").out
    assert "Swap, " in gossip
    assert "optimiser steps" in gossip


def test_the_page_of_a_strategy_has_settings_messages_and_states() -> None:
    page = p2ptrain("strategy", "show", "gossip", "--page").out
    assert "| `exchange_steps` | from 0 | 0 | optimiser steps" in page
    assert "### Swap, kind 32" in page
    assert "| `blob` | 64 hex digits |" in page
    assert "    [*] --> RUN\n" in page
    assert "## States" not in p2ptrain("strategy", "show", EXAMPLE, "--page").out


def test_check_reports_failures_and_sets_the_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    def ends(name: str) -> None:
        raise NotMetError("it never does")

    good, bad = REQUIREMENTS[0]._replace(try_=lambda name: None), REQUIREMENTS[1]._replace(try_=ends)
    monkeypatch.setattr("p2ptrain.sim.conformance.REQUIREMENTS", (good, bad))
    said = p2ptrain("strategy", "check", "gossip")
    assert (said.code, said.out.splitlines()) == (1, [f"✔ {good.name}", f"✖ {bad.name}: it never does"])
    assert "1 of 2" in said.err
    answer = p2ptrain("strategy", "check", "gossip", "--json").json
    assert [one["ok"] for one in answer["findings"]] == [True, False]
    monkeypatch.setattr("p2ptrain.sim.conformance.REQUIREMENTS", (good,))
    assert p2ptrain("strategy", "check", "gossip").code == 0
    assert "did you mean `gossip`" in p2ptrain("strategy", "check", "gosip").err


@pytest.mark.parametrize(("strategy", "quiet"), [(EXAMPLE, False), ("own_strategy", False), ("gossip", True)])
def test_a_new_strategy_gets_replies_to_combine(strategy, quiet, monkeypatch) -> None:
    """This includes a module added to the folder of built-in strategies."""
    monkeypatch.setattr(built_in, "__path__", [*built_in.__path__, str(EXAMPLES)])
    swarm, effects = SimSwarm(scenario(strategy, peers=2)), []
    swarm.world.observers.append(lambda host, _: effects.extend(host.effects))
    swarm.world.run(10)
    first = next(effect for effect in effects if isinstance(effect, Combine))
    assert swarm.hosts[0].learner.perform(first) == (None if quiet else Combined(first.tag))
