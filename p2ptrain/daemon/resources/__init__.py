"""Keeps training within what the user allows."""
