"""A base model's licence: what its card states, and the files with its terms."""

import re
from pathlib import Path

from p2ptrain.protocol.limits import MIB

NOT_STATED = "not stated"

LICENCE = re.compile(r"^license:\s*(?:- *)?['\"]?([\w.+-]{1,60})", re.M | re.I)
NAME = re.compile(r"^license_name: *['\"]?(\w[\w .+-]{0,59})", re.M | re.I)
LINK = re.compile(r"^license_link:\s*(?:>-\s*)?['\"]?(https?://[^\s'\"]{1,300})", re.M | re.I)

FILES = re.compile(r"(licen[cs]e|notice|copying|use_policy)([-_][a-z0-9_-]{1,30})?(\.(txt|md))?", re.I | re.A)
PATTERNS = ["[Ll][Ii][Cc][Ee][Nn][CcSs][Ee]*", "N[Oo][Tt][Ii][Cc][Ee]*", "COPYING*", "USE_POLICY*"]
"""The same for the hub's client, which takes no regular expressions."""

BYTES_MAX = MIB


def stated_in(card: Path) -> dict[str, str]:
    """Return the setting `licence`, and `licence_link` for one that the hub has no name for."""
    text = card.read_text("utf-8-sig", "replace") if card.is_file() else ""
    found = (one.search(text) for one in (LICENCE, NAME, LINK))
    licence, name, link = (one[1].strip() if one else "" for one in found)
    if licence.lower() != "other":
        return {"licence": licence or NOT_STATED}
    return {"licence": name or licence} | ({"licence_link": link} if link else {})


def files_in(folder: Path) -> list[Path]:
    """Return the files with terms, the licence itself first."""
    named = [one for one in folder.iterdir() if FILES.fullmatch(one.name) and one.is_file()]
    usable = [one for one in named if 0 < one.stat().st_size <= BYTES_MAX]
    return sorted(usable, key=lambda one: one.name.lower())
