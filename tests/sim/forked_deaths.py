"""`survives_deaths`, but the runs share all that comes before the death: one run forks at each message.

It is a program of its own, because a fork costs more the larger the process is, and tests load torch.
"""

import gc
import json
import os
import sys
from functools import cache

from p2ptrain.sim import conformance
from p2ptrain.trainer.diloco import rule

one_by_one = conformance._losses_after_deaths


def forked(make, number, counts, usual_s):
    swarm = make()
    host = swarm.hosts[number]
    send = swarm.world.send
    waiting = set(counts)
    found = {}
    to_parent = None

    def fork_and_send(source, target, frame):
        nonlocal to_parent
        messages = host.messages_sent + 1
        if source is host and messages in waiting:
            waiting.remove(messages)
            reader, writer = os.pipe()
            if child := os.fork():
                os.close(writer)
                with open(reader) as pipe:
                    found[messages] = json.loads(pipe.read() or "null")
                os.waitpid(child, 0)
            else:
                to_parent = writer
                waiting.clear()
                swarm.die(host, messages)
        send(source, target, frame)

    swarm.world.send = fork_and_send
    try:
        losses = conformance._losses_in_time(swarm, usual_s, "nobody died")
        if to_parent is not None:
            os.write(to_parent, json.dumps(losses).encode())
    finally:
        if to_parent is not None:
            os._exit(0)

    # A plain run raises the error that a child had. One more shows that forking changes nothing.
    failed = [messages for messages in counts if not found[messages]]
    for messages in [*failed, counts[len(counts) // 2]]:
        assert one_by_one(make, number, [messages], usual_s) == found[messages], (number, messages)
    return [loss for messages in counts for loss in found[messages]]


def main(strategy, reports_apart):
    gc.disable()  # a collection would make a child copy all of its parent's memory
    decode = cache(rule.decode)
    rule.decode = lambda data, count: decode(bytes(data), count).copy()
    conformance._losses_after_deaths = forked
    conformance.survives_deaths(strategy, int(reports_apart))


if __name__ == "__main__":
    main(*sys.argv[1:])
