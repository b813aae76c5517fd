"""These tests use the same homes and tasks as the daemon's."""

from tests.daemon.conftest import (  # noqa: F401
    forked_daemons,
    forked_trainers,
    home,
    homes,
    own_tasks,
    short_timers,
    slow_steps,
)
