"""How a computer gets its first swarm, and how two computers on one network meet.

menu         the questions of the first `start` in a terminal
first_swarm  the swarm that `start` begins, with or without those questions
neighbours   the newcomer's side of a meeting: it finds a swarm, and asks to join
admitting    the founder's side: it asks whether both screens show the same code

A swarm is announced, and a computer is admitted, only after a person has said yes.
"""
