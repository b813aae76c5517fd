"""The end of a run: which weights are its result, and when that is settled.

    contract.py          what the node asks of an ending
    choice.py            picks one of these from the manifest:
    last.py              scripts, and personal and vertical models: the member's last weights
    best.py              the same data: the last weights, unless others are clearly better
    by_metric.py the same for a task with `best_by`: the best weights by that metric
    common.py            different data: the weights that all members score best together
    recorded.py          a head or an adapter from summaries: what `strategies/summaries/` has recorded

    settling.py          the way from the strategy's end to `finished`, for best.py and common.py
    participants.py      who chooses, who is waited for, and whose result may be taken
    rivals.py            which other result a settled member must look at
    weight_evaluator.py  downloads and evaluates the candidates
    record.py            follows the best weights during the run
    lengthening.py       keeps a finished result when the goal changes
    peer_evaluator.py    scores the partners' best weights during the run

One member, the *chooser*, picks the result from the members' *candidates*, and the others take it. All that
they say is the field `end` of their reports. A member goes through these states:

    nominating  it writes and evaluates its candidates: its last weights, and its best
    waiting     for partners that are about to end, until all name the same chooser
    choosing    if it is that one. Otherwise it gives the verdicts that the chooser asks for.
    taking      it downloads and evaluates a result, and refuses one that is clearly worse
    settled     its result is on disk. The chooser stays until the others have it too.
    looking     it has met a rival result, which it downloads and evaluates. Its own holds meanwhile.

Invariants. `tests/sim/stories.py` and `late_stories.py` check them after every story.

1. Members that can reach each other end with one result: the same bits, overall score and reason. Having
   settled is no reason not to look. A member warns if it keeps another, because the rival is spoilt, lacks
   its files, or has only holders that it cannot believe.
2. A score belongs to a hash. Every figure in the record was measured on the weights that it stands beside,
   and on the present data. Estimates only nominate weights, and stand in for members that are away.
3. A node is `finished` only while its result is settled. It trains again only for a new goal, new files, a
   rollback, or a newcomer after an early stop.
4. No member waits for one that is away, and none waits for ever.
"""
