"""Membership: invites, admission, renewal and revocation."""
