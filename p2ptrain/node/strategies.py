"""Finds and loads strategies. Every module or package in `strategies/` is one; nothing needs registering.

Third-party strategies are named like tasks: by an entry point in the group `p2ptrain.strategies`, as
`package.module` or as `module:Strategy`. Code is never sent between peers.
"""

import difflib
import importlib
import pkgutil
import sys
from collections.abc import Iterator
from types import ModuleType

from p2ptrain.coordination.contract import Rules, tested_on
from p2ptrain.membership.report_gossip import ReportGossipConfig
from p2ptrain.node.runner import NodeSetup
from p2ptrain.protocol.effects import Split
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.manifest import Manifest, read_settings
from p2ptrain.protocol.messages import Contact, Message
from p2ptrain.protocol.types import PeerId

PACKAGE = "p2ptrain.strategies"
ENTRY_POINTS = "p2ptrain.strategies"
METHODS = ("start", "handle", "memory", "activity")
"""The methods that `coordination/contract.py` requires."""

SUMMARIES = "summaries"
"""The outer strategy. A task's traits call for it, so no founder can name it."""

QUIET = ("allreduce", "federated", "gossip", "layerwise", "parameter_server", "pipeline", "polytope")
"""Strategies that combine often and never wait for `Combined`, so the trainer can skip that reply."""


def names() -> list[str]:
    """Return the names of the built-in strategies."""
    modules = pkgutil.iter_modules(importlib.import_module(PACKAGE).__path__)
    return sorted(module.name for module in modules if module.name != SUMMARIES)


def installed() -> dict[str, str]:
    """Return the import path of each third-party strategy by name, without importing it."""
    from importlib.metadata import entry_points  # imports `socket`, which a node does not need

    return {entry.name: entry.value for entry in entry_points(group=ENTRY_POINTS)}


def known() -> list[str]:
    """Return the names of all available strategies."""
    return sorted(dict.fromkeys([*names(), *installed()]))


def check_known(reference: str) -> None:
    """Raise `ManifestError` for an unknown name. An import path is not checked until it is loaded."""
    if reference in names() or is_import_path(reference) or reference in installed():
        return
    near = difflib.get_close_matches(reference, known(), n=1)
    guess = f"did you mean `{near[0]}`? " if near else ""
    hint = f"{guess}available: {', '.join(known())}; install a package to add others"
    raise ManifestError(f"there is no strategy `{reference}` here", hint)


def load(reference: str) -> Rules:
    """Load a strategy by built-in name, entry point or import path.

    Raises:
        ManifestError: it is unknown, cannot be imported, or is not a strategy.
    """
    check_known(reference)
    if reference in names():
        module = importlib.import_module(f"{PACKAGE}.{reference}")
    else:
        module = _import(reference, reference if is_import_path(reference) else installed()[reference])
    for fault in _problems(module):
        raise ManifestError(
            f"the strategy `{reference}` {fault}", "see docs/OWN.md, or `p2ptrain strategy check`"
        )
    build = getattr(module, "build", module.Strategy)
    return Rules(reference, module.Config, module.MESSAGES, build, combines_quietly=reference in QUIET)


def settings(rules: Rules, manifest: Manifest) -> object:
    """Apply the manifest's overrides to a strategy's defaults.

    Raises:
        ManifestError: a setting is unknown or invalid.
    """
    return read_settings(rules.config, manifest.strategy_config, f"the strategy `{rules.name}`")


def node_setup(
    manifest: Manifest, me: PeerId, seed: int = 0, contact: Contact | None = None, rules: Rules | None = None
) -> NodeSetup:
    """Build a node's setup. Raises ManifestError if the strategy or a setting is unknown."""
    rules = rules or load(manifest.strategy)
    spread = read_settings(ReportGossipConfig, manifest.spread_config, "report gossip")
    outer = importlib.import_module(f"{PACKAGE}.{SUMMARIES}.strategy").build if manifest.summaries else None
    return NodeSetup(me, manifest, rules, settings(rules, manifest), seed, contact, spread, outer)


def is_personal(manifest: Manifest) -> bool:
    """Return whether each member's result is specific to its data; False if the strategy cannot load."""
    try:
        return tested_on(settings(load(manifest.strategy), manifest)) is Split.ALIKE
    except ManifestError:
        return False


def is_import_path(reference: str) -> bool:
    """Return whether a reference is an import path rather than a name."""
    return ":" in reference or "." in reference


def _import(reference: str, path: str) -> ModuleType:
    try:
        found = pkgutil.resolve_name(path)
    except (ImportError, AttributeError, ValueError, SyntaxError) as error:
        hint = "install the package that provides it; for my_own.py in this folder, write my_own:Strategy"
        raise ManifestError(f"the strategy `{reference}` cannot be loaded: {error}", hint) from error
    # A class stands for its module, which also holds the settings and messages.
    module = found if isinstance(found, ModuleType) else sys.modules.get(getattr(found, "__module__", ""))
    if module is None:
        raise ManifestError(f"`{reference}` is a {type(found).__name__}, not a strategy")
    return module


def _problems(module: ModuleType) -> Iterator[str]:
    """Yield the ways in which a module breaks the strategy contract."""
    for name in ("Config", "MESSAGES", "Strategy"):
        if not hasattr(module, name):
            yield f"has no `{name}`"
    if not isinstance(getattr(module, "Config", type), type):
        yield "has a `Config` that is not a class"
    messages = getattr(module, "MESSAGES", ())
    if not isinstance(messages, tuple) or not all(
        isinstance(one, type) and issubclass(one, Message) for one in messages
    ):
        yield "has `MESSAGES` that are not a tuple of `Message` subclasses"
    for name in METHODS:
        if not callable(getattr(getattr(module, "Strategy", None), name, None)):
            yield f"has a `Strategy` without `{name}`"
