"""The settings of a strategy that has none."""

from msgspec import Struct


class NoConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """No settings."""
