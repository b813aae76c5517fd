"""Commands for this computer."""
