"""Networking. Each layer imports only from the layers below it.

transport    the entry point, which assembles the rest
blobs        serving weights and downloading them from several sources
streams      ordered byte streams between two members
members      invites, admission, join requests, renewal, revocation
relay        reaching peers that cannot be dialled
lan          discovery on the local network
router       port mapping by PCP, NAT-PMP and UPnP
speed_test   measuring the bandwidth to a member
reach        outgoing connections: racing routes, hole punching, dial-back
channel      incoming and established connections, traffic limits
trust        identity, certificates, mutual TLS
addresses    peer addresses, and which of them may be dialled
event_loop   the monotonic clock, background tasks and threads
"""
