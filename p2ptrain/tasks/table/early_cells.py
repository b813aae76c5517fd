"""The prices and dates that the first two editions of the task `table` read.

Their swarms read no others, since further values would change their rows, splits and scores.
"""

import re
from contextlib import suppress
from datetime import datetime

from p2ptrain.data.sources.cells import CHARS_MAX

MARK = re.compile(r"[$€£¥₹]|\b(usd|eur|gbp|chf)\b")
FORMS = ("%d %b %Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y", "%d-%b-%Y", "%d-%b-%y")


def amount(text: str) -> str:
    return MARK.sub("", text)


def in_digits(text: str) -> str:
    for form in FORMS if len(text) < CHARS_MAX and re.search(r"[ -]\d\d(\d\d)?$", text) else ():
        with suppress(ValueError):
            return datetime.strptime(text, form).date().isoformat()
    return text
