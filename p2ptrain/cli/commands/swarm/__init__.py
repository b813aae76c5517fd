"""`swarm` and its subcommands."""
