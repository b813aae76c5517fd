"""The end of a run: which weights are its result, and when that is settled.

contract.py  what the node asks of an ending
choice.py    picks one of these from the manifest:
last.py      scripts, and personal and vertical models
best.py      the same data
common.py    different data, with verdicts.py
solved/      a pretrained picture model whose head is solved
"""
