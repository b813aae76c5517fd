"""The terminal UI. It displays what a daemon reports and holds no training state."""
