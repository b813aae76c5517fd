"""`task` and its subcommands."""
