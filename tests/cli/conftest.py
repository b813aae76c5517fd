"""Command-line tests use the same homes and tasks as the daemon's."""

from tests.cli.computers import drafts_here, pc  # noqa: F401
from tests.daemon.conftest import (  # noqa: F401
    forked_daemons,
    forked_trainers,
    home,
    homes,
    own_tasks,
    short_timers,
    shorten,
    slow_steps,
)
from tests.daemon.server import server  # noqa: F401
from tests.net.web_site import site  # noqa: F401
