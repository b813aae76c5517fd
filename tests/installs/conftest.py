"""These tests ask PyPI."""

import os

import certifi
import pytest

from tests.daemon.conftest import forked_daemons, homes, own_tasks  # noqa: F401


@pytest.fixture(autouse=True, scope="module")
def real_certificates():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", os.environ["REAL_SSL_CERT_FILE"] or certifi.where())
        yield
