"""The built-in tasks. Each is a module with a `task`, or a package with a `task.py`."""
