"""The guards in tests/conftest.py block the network and the clock."""

import socket
import time
from collections.abc import Callable

import pytest

from tests.conftest import SEALED


@pytest.mark.parametrize(
    "use",
    [
        socket.socket,
        lambda: socket.create_connection(("127.0.0.1", 0)),  # nothing can listen on port 0
        lambda: socket.getaddrinfo("127.0.0.1", 0),
    ],
    ids=["a socket", "a connection", "a lookup"],
)
def test_a_unit_test_cannot_use_the_network(use: Callable[[], object]) -> None:
    with pytest.raises(AssertionError, match="may not use the network"):
        use()


@pytest.mark.parametrize("clock", ["time", "monotonic", "perf_counter", "time_ns"])
def test_a_unit_test_cannot_read_the_clock(clock: str) -> None:
    with pytest.raises(AssertionError, match=f"may not use time.{clock}"):
        getattr(time, clock)()


def test_every_sealed_folder_exists() -> None:
    """A folder that is renamed would lose its seal unnoticed."""
    assert [folder for folder in SEALED if not folder.is_dir()] == []
