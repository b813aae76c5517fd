"""Readers and models for the tasks that train on the user's files: `text`, `pictures` and `table`."""
