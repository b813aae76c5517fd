"""Turns a description of a group, as `--people` and its like give it, into what the planner takes."""

from typing import Any

NAMES = ("people", "hours", "days", "apart", "gpu", "cycles")

HERE = "here"
"""The `--gpu` that stands for this computer."""


def given(options: dict[str, Any]) -> dict[str, Any]:
    return {name: options[name] for name in NAMES if options.get(name) is not None}


def plan_options(options: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of `PlanOptions` that the options give."""
    from p2ptrain.planning.group import Group

    told = {name: value for name, value in given(options).items() if name in Group.__struct_fields__}
    return {"group": Group(**{"people": 1} | told) if told else None, "cycles": options.get("cycles") or 0}


def card(options: dict[str, Any]) -> str:
    """Return the name of the GPU to plan for; empty for this computer."""
    from p2ptrain.planning.group import CARD

    name: str = options.get("gpu") or (CARD if (options.get("people") or 1) > 1 else HERE)
    return "" if name.lower() == HERE else name
