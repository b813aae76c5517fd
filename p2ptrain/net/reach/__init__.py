"""Outgoing connections and NAT traversal."""
