"""What exists only because an earlier release offered or stored it. Nothing new belongs here.

reader1/                    the data of swarms whose setting `reader` is 1
"""
