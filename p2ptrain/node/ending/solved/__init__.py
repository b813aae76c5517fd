"""Solves a picture model's head, or a chat model's adapter, from the members' summaries.

    pool.py       what follows from the members' entries: the models, the weights to tune on, the result
    keeper.py     does whatever this member still owes to that, one request at a time
    ending.py     the node's side: when the strategy starts, and when the run ends or opens again
    lessons.py    the keeper of an adapter, which also trains it; see `Manifest.combines_adapters`
    combined.py   the node's side of that

The result does not depend on the order in which entries arrive. With a head, a member has these states:

    opening   it summarises its pictures, and solves the head from all summaries
    tuning    the strategy fine-tunes the model below that head; skipped with `freeze`
    closing   all authors name the same tuned weights, summarise again, and score the head that this gives
    finished  until the entries call for another model, which opens the run again

Invariants:

1. The head has the latest summary of every author, and none that was withdrawn or dropped.
2. A summary is added only to those that were made with the same weights.
3. The result is the head on the pretrained model, unless every author has scored the tuned model, and it is
   better on their held-out pictures. So no author is forgotten, and fine-tuning does no harm.
4. No member waits for one that is away, and none waits for ever.
"""
