"""`bench` and its subcommands."""
