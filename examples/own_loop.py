"""Your own training loop in a swarm. `python examples/own_loop.py` runs two members on this computer.

To join from another computer, pass an invite: `python own_loop.py p2pt1…`.
"""

import subprocess
import sys
import tempfile

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2ptrain
from p2ptrain.tasks.digits import data

STEPS = 400
HELD_OUT = 200  # validation examples, on which members evaluate each other's weights


def digits(split):
    images, classes = data(None, split).tensors
    return images.float() / 16, classes


def main(invite="", home=""):
    torch.set_num_threads(1)
    images, classes = digits("train")
    net = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.03, momentum=0.9)
    with p2ptrain.attach(
        net,
        swarm="" if invite else "own-loop",
        invite=invite,
        held_out=(images[:HELD_OUT], classes[:HELD_OUT]),
        optimizer=optimizer,
        home=home,
        steps=STEPS,
        strategy_config={"exchange_steps": 20},
    ) as swarm:
        if not invite:
            friend = subprocess.Popen([sys.executable, __file__, swarm.invite()])
        swarm.wait_for(1)
        mine = torch.arange(HELD_OUT + swarm.slot % 2, len(images), 2)  # each member takes one half
        while not swarm.done:
            batch = mine[torch.randint(len(mine), (32,))]
            optimizer.zero_grad()
            cross_entropy(net(images[batch]), classes[batch]).backward()
            optimizer.step()
            swarm.step(len(batch))
        agreed = swarm.finish()
        reason = swarm.status().node.reason
    images, classes = digits("test")
    accuracy = (net(images).argmax(1) == classes).float().mean()
    if not invite:
        friend.wait()  # so that the two lines of output do not interleave
    print(f"member {swarm.slot}: agreed {agreed}, accuracy {accuracy:.3f} on test data, {reason}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(sys.argv[1] if len(sys.argv) > 1 else "", folder)
