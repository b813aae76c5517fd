"""Commands for swarms and their members."""
