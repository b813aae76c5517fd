"""Commands for tasks and strategies."""
