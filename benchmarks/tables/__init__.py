"""The docs' tables. Each is a function that yields a header and rows from the stored figures."""

from benchmarks.tables import (
    chats,
    corpus,
    daemons,
    days,
    friends,
    headline,
    homes,
    images,
    learning,
    methods,
    own_tables,
    plan,
    public,
    scale,
    simulated,
    speed,
    training,
)
from benchmarks.tables.rows import TABLES

__all__ = [
    "TABLES",
    "chats",
    "corpus",
    "daemons",
    "days",
    "friends",
    "headline",
    "homes",
    "images",
    "learning",
    "methods",
    "own_tables",
    "plan",
    "public",
    "scale",
    "simulated",
    "speed",
    "training",
]
