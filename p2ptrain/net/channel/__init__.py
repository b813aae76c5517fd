"""Incoming and established connections: limits, message links, traffic accounting."""
