"""Opens a run of `gossip` with restart selection, which finds the learning rate.

In each of three *heats*, four *candidates* train from the same weights at different rates. Members report
their losses, check the leader's claim, and restart from its weights and rate. Only the last rate is kept:
averaging begins at the initial weights, because a short heat can leave them in a poor place.

    rule.py      the candidates' rates and steps, and the rate that several results agree on
    team.py      the message, who tries which candidate, and when a result is taken from others
    racer.py     one member's states
    opening.py   the strategy: first the race, then plain `gossip`
    hint.py      names the setting to a run without it that goes wrong early

Invariants:
  1 Every wait has a deadline, after which a member tries the missing candidates itself.
  2 A peer's weights are evaluated here before a heat starts from them.
  3 Losses are compared only if they are from the same data. With own files, each member tries all candidates.
  4 A peer names a rate only as a path of candidates, so that it stays within the race's range.
  5 Members need not agree. Those who choose another leader go on apart, and all take the median result.

Sources: the restarts are those of PBT (Jaderberg 2017, arXiv 1711.09846).
"""
