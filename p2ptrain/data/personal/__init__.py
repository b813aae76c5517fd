"""Keeps personal details out of what a model learns from a member's own files.

    rules.py           what a member has chosen to replace in its texts
    replacing.py       replaces that, with the finders below
    emails.py, phone_numbers.py, keys.py, accounts.py, senders.py
    passwords.py       the keys that have no form of their own
    wording.py         tells prose and code from those
    phone_context.py   what the text around some digits says of them
    labels.py          what stands between a label and its value
    quoted_printable.py  lets the finders read encoded mail

A finder yields the spans of its details. It takes linear time, because every pattern has a bounded
length. Recognition misses some details, so `operations/privacy/` shows a member what leaves.
Whoever changes what is found raises `rules.VERSION`.
"""
