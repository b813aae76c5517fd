"""Command-line tests use the same homes and tasks as the daemon's."""

from tests.net.web_site import site  # noqa: F401
