"""Federated averaging for PCs that come and go: rounds under a coordinator that is replaced if it fails.

The coordinator announces each round's global weights and participants. A client downloads the weights,
compares them with the previous ones, trains on its own data and submits its delta: its weights minus the
global ones. The coordinator evaluates each delta and adds it to a mean, weighted by examples. The global
weights move by that mean once all deltas are in, or once a quorum is and the deadline has passed. If at least
as many members have finished as still take part, they move only if the validation loss improves.

If members' data differ, no loss decides: deltas are clipped to the usual length, as in `gossip`.

The coordinator is elected, and replaced if it is gone, distrusted or silent. Its successor resumes from the
newest global weights that any peer holds, and clients resubmit, so only the failed node's delta is lost. A
member that returns after the others have finished continues from their result. When a partition heals, the
weights of both sides are evaluated, and averaged if that is better.

In `transfer` mode only the body of the model is shared. Each peer keeps its own last layer, trains it with
the body on its own data, and ends with the weights that it trained last.

In `vertical` mode peers hold different columns of the same rows. Each trains a model on its columns to fit
what the others leave unexplained, and publishes a few outputs per row. Only these outputs are sent, and their
sum is the prediction. Rows are matched by ids that both peers have blinded, so peers can read neither each
other's columns nor ids. There is no coordinator. Only the first member needs labels: it publishes a target
for each row's sum, which is the gradient in another form.

Sources: FedAvg, McMahan 2017; FedProx, Li 2020; FedBuff, Nguyen 2022; SCAFFOLD, Karimireddy 2020, with
control variates expressed as delta per step; personal heads, FedPer, Arivazhagan 2019.
"""

from p2ptrain.strategies.federated.client import PHASES, Phase
from p2ptrain.strategies.federated.protocol import Config
from p2ptrain.strategies.federated.strategy import MESSAGES, Strategy, build

__all__ = ["MESSAGES", "PHASES", "Config", "Phase", "Strategy", "build"]
