"""`version`: the versions of p2ptrain and of its dependencies."""

import platform
import sys
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed

import click

from p2ptrain import __version__
from p2ptrain.cli.common.output import json_option, print_result
from p2ptrain.protocol.errors import P2PTrainError

PACKAGES = ("torch", "numpy", "aiohttp", "cryptography", "textual")
"""The dependencies that matter most in a bug report."""


@click.command("version", epilog="\b\nExamples:\n  p2ptrain version\n  p2ptrain version --json")
@json_option
def version(json_file: str | None) -> None:
    """Show the versions of p2ptrain and its dependencies, and how it was installed."""
    from p2ptrain.operations.updating import installation, installer

    try:
        method = installation().method
    except P2PTrainError:  # only `update` needs to know the source
        method, _ = installer()
    facts = {
        "p2ptrain": __version__,
        "python": platform.python_version(),
        **{name: package_version(name) for name in PACKAGES},
        "system": platform.platform(),
        "installed": method,
        "executable": sys.executable,
    }
    text = "\n".join(f"{name:<13} {value or 'missing'}" for name, value in facts.items())
    print_result(facts, text, json_file)


def package_version(package: str) -> str:
    try:
        return installed(package)
    except PackageNotFoundError:
        return ""
