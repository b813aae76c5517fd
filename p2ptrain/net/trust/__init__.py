"""Identities, membership certificates, and the mutual TLS that proves both."""
