"""Finds access tokens, private keys and passwords. Hashes and other long words are left alone."""

import re
from collections.abc import Iterator
from itertools import pairwise

from p2ptrain.data.personal import labels, passwords

CHARS_MAX = 8192
"""The longest key. An RSA key of 8,192 bits has 6,400 characters."""

_PREFIXED = (
    r"gh[pousr]_[A-Za-z0-9]{30,255}",  # GitHub
    r"github_pat_\w{30,255}",
    r"glpat-[\w-]{20,255}",  # GitLab
    r"sk-[\w-]{20,255}",  # OpenAI, Anthropic and others
    r"[sr]k_(?:live|test)_[A-Za-z0-9]{16,255}",  # Stripe
    r"(?:AKIA|ASIA)[A-Z0-9]{16}\b",  # Amazon
    r"AIza[\w-]{35}",  # Google
    r"xox[abeoprs]-[A-Za-z0-9-]{10,255}",  # Slack
    r"(?:hf|npm)_[A-Za-z0-9]{30,255}",  # Hugging Face and npm
    r"pypi-[\w-]{50,1000}",
    r"SG\.[\w-]{16,32}\.[\w-]{16,64}",  # SendGrid
    r"eyJ[\w-]{8,1000}+\.eyJ[\w-]{8,4000}+\.[\w-]{8,1000}",  # JSON web tokens
    r"p2pt1[a-z2-7]{100,2000}",  # our own invites
)
_BY_PREFIX = re.compile(rf"(?<![A-Za-z0-9_-])(?:{'|'.join(_PREFIXED)})", re.ASCII)
_MAY_BE_PREFIXED = re.compile(r"[\w.-]{20,}+", re.ASCII)

_BLOCK = re.compile(
    r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY[A-Z ]{0,8}-----"
    rf"(?:[^-]|-(?!----)){{40,{CHARS_MAX}}}+"
    r"-----END [A-Z ]{0,20}PRIVATE KEY[A-Z ]{0,8}-----"
)

_LABELLED = re.compile(
    rf"(?:key|secret|token|bearer){labels.GAP}\\?[{''.join(labels.QUOTES)}*]{{0,2}}"
    r"(?P<value>[a-z0-9_+/-]{16,255}+={0,2})(?![a-z0-9_(\[]|\.[a-z0-9_])"
)

CHANGES_MIN = 4
"""A random key changes between digits and letters at least this often, and a name in code seldom."""


def find(text: str) -> Iterator[tuple[int, int]]:
    spans = [one.span() for one in _BLOCK.finditer(text)]
    for word in _MAY_BE_PREFIXED.finditer(text):
        spans += [one.span() for one in _BY_PREFIX.finditer(text, *word.span()) if not _is_prose(one[0])]
    for found in _LABELLED.finditer(labels.lowered(text)):
        if _is_random(found["value"]) and not found["listed"]:
            spans.append(found.span("value"))
    yield from sorted([*spans, *passwords.find(text)])


def _is_prose(word: str) -> bool:
    """Recognise a word such as `sk-learn-compatible-estimator`."""
    return word.replace("-", "").isalpha() and word.islower() and word.count("-") > 1


def _is_random(word: str) -> bool:
    changes = sum(one != other for one, other in pairwise(map(str.isdigit, filter(str.isalnum, word))))
    return changes >= CHANGES_MIN
