"""Prints a benchmark's figures as JSON, and adds them to `results/PROGRAM.jsonl`."""

import json
import os
import platform
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import click
import msgspec

from lab.results import RESULTS


def processor() -> str:
    name = platform.processor()
    with suppress(OSError, IndexError):
        name = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text("utf-8"))[0]
    return f"{os.cpu_count()} cores of {name}"


def commit() -> str:
    words = ["git", "rev-parse", "--short", "HEAD"]
    return subprocess.run(
        words, cwd=RESULTS.parent, capture_output=True, text=True, check=False
    ).stdout.strip()


COMMIT = commit()
"""Read at the start, because a benchmark can outlast it."""


def store(figures: object) -> None:
    """Store a dict or a Struct, with the commit, arguments and hardware. Under a test, only print it."""
    row = msgspec.to_builtins(figures, str_keys=True)
    click.echo(json.dumps(row))
    package, _, program = getattr(sys.modules["__main__"].__spec__, "name", "").partition(".")
    if package == "benchmarks":
        arguments = " ".join(re.sub(r"(^|=)[./~].*/", r"\1", word) for word in sys.argv[1:])  # no folders
        with (RESULTS / f"{program.removesuffix('.__main__')}.jsonl").open("a", encoding="utf-8") as file:
            file.write(
                json.dumps({"commit": COMMIT, **row, "arguments": arguments, "hardware": processor()}) + "\n"
            )
