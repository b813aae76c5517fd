"""Turns text and rows into documents and conversations."""
