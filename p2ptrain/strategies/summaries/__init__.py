"""Makes a model from what each member says of its own files, in a *summary*. Members need never meet.

No founder names this strategy. The task's `Traits.summaries` call for it, and it runs around the swarm's own
strategy; see `coordination/outer.py`.

    strategy.py      picks one of these three:
    solved.py        a head: when the inner strategy starts, and when the run ends or opens again
    combined.py      the same for an adapter, without an inner strategy
    spare.py         only leaves a summary, in case the members never meet

    pool.py          what follows from the members' entries: the models, the weights to tune on, the result
    keeper.py        does whatever this member still owes to that, one request at a time
    local_rounds.py  the keeper of an adapter, which also trains it

It sends `Summarise` and `Solve` to the trainer, and its own entry to the daemon with `Declare`. The daemon
exchanges entries, as a server must too, and hands them in as `Pooled`.

The result does not depend on the order in which entries arrive. With a head, a member has these states:

    opening   it summarises its examples, and solves the head from all summaries
    tuning    the inner strategy fine-tunes the model below that head; only if they are `TUNED`
    closing   all authors name the same tuned weights, summarise again, and score the head that this gives
    finished  until the entries call for another model, which opens the run again

Invariants:

1. The head has the latest summary of every author, and none that was withdrawn or dropped.
2. A summary is added only to those that were made with the same weights.
3. The result is the head on the pretrained model, unless every author has scored the tuned model, and it is
   better on their held-out examples. So no author is forgotten, and fine-tuning does no harm.
4. No member waits for one that is away, and none waits for ever.
"""
