"""What exists only because an earlier release offered or stored it. Nothing new belongs here.

best_weights.py             the result of a run that has no record of it
reader1/                    the data of swarms whose setting `reader` is 1
"""
