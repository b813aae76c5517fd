"""Every module or package here is a strategy, which `node/strategies.py` finds by its name."""
