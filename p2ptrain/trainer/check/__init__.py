"""`task check`: finds what is wrong with a task, and measures what it costs."""
