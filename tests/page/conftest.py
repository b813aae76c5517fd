"""The page's tests use the same homes as the daemon's."""

import pytest

from lab.own_files import own_cache  # noqa: F401
from tests.daemon.conftest import forked_daemons, forked_trainers, homes, own_tasks, short_timers, shorten  # noqa: F401
from tests.daemon.server import server  # noqa: F401
from tests.page.helpers import chromium
from tests.page.proxy import proxy  # noqa: F401


@pytest.fixture
def browser():
    with chromium() as found:
        yield found
