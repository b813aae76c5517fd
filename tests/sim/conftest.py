from functools import lru_cache

import pytest

from p2ptrain.trainer.diloco import rule


@pytest.fixture(autouse=True)
def each_piece_is_decoded_once(monkeypatch):
    """Every simulated member decodes the same means, and `decode` is a pure function."""
    decode = lru_cache(maxsize=4096)(rule.decode)
    monkeypatch.setattr(rule, "decode", lambda data, count: decode(bytes(data), count).copy())
