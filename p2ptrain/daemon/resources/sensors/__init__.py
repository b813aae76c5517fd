"""The sensors that say whether this computer may train."""
