"""How a path that drops large packets shows, and what to tell its user.

A VPN or a DSL line carries smaller packets than Ethernet. If the message that says so is filtered, large
packets vanish without a trace (RFC 2923). TCP then connects, because its first packets are small, and TLS
stalls at the certificates.
"""

from p2ptrain.net.routes import RouteError

CAUSE = "a likely cause is a path that drops large packets"

REMEDY = "turn off any VPN, or lower the MTU of this computer's network connection to 1280"


class SilentHandshakeError(RouteError):
    """TCP connected, but the TLS handshake never ended."""

    def __init__(self) -> None:
        super().__init__(f"no answer after it accepted the connection; {CAUSE}")
