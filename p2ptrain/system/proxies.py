"""Fits the user's proxy settings to the HTTP client of huggingface_hub, which reads them itself."""

import os
from urllib.request import getproxies

KINDS = ("https", "http", "all")


def prepare() -> None:
    """Read `socks://`, which GNOME and others set and the client refuses, as `socks5://`."""
    for kind, url in getproxies().items():
        if kind in KINDS and url.lower().startswith("socks://"):
            os.environ[f"{kind}_proxy"] = f"socks5{url[len('socks') :]}"  # lower case takes precedence


def hint() -> str:
    """Say what to check after a failed connection. A proxy's address is left out: it may hold a password."""
    kinds = [kind for kind in KINDS if kind in getproxies()]
    if not kinds:
        return "check your connection"
    names = {name.upper() for name in os.environ if name.lower() in [f"{kind}_proxy" for kind in kinds]}
    where = " and ".join(sorted(names)) or "the system's settings"
    return f"check your connection, and the proxy in {where}: it must be http://, https:// or socks5://"
