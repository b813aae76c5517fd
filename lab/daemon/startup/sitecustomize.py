"""Runs at the start of every Python process that a test starts."""

from stand_in import install

install("shortcuts")
