"""Keeps what stays at home at home.

    replacing.py    turns the user's settings into a swarm's rules for replacing details in texts
    disclosure.py   finds out what leaves this computer
    screen.py       says that, in short or in full
    copies.py       deletes the cached copies of the user's files

`home/consent.py` stores what the user has agreed to, and `cli/common/consent.py` asks.
"""
