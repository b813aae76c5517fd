"""Holds the model for members that are away, by one route and in one folder.

route.py             the question that members ask each other, and its answer
store.py             brings files into the folder, `home/kept.py`
weight_keeper.py     during a run, copies the best weights, and lets a trainer start from them
outcome_exchange.py  at the end, tells the servers, which copy the result
result_exchange.py   for a command, fetches the model of a member that is ahead
"""
