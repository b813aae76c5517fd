"""Runs the tests in UTC, and parses each style sheet only once."""

import time
from collections.abc import Iterator

import pytest
from textual.css import stylesheet


@pytest.fixture(autouse=True, scope="session")
def utc() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "UTC")
        time.tzset()
        yield
    time.tzset()


@pytest.fixture(autouse=True, scope="session")
def parsed_once() -> Iterator[None]:
    """Parsing takes a third of an application's start."""
    parse, parsed = stylesheet.parse, {}

    def cached(*args, variable_tokens, **options):
        variables = [(name, [one.value for one in tokens]) for name, tokens in variable_tokens.items()]
        if (key := repr((args, options, variables))) not in parsed:
            parsed[key] = list(parse(*args, variable_tokens=variable_tokens, **options))
        return parsed[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stylesheet, "parse", cached)
        yield
