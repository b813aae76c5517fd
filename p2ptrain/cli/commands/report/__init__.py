"""`report` and the sections of its page."""
