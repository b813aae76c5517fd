"""Parses commands and prints their results. What they do is in `operations/`."""
