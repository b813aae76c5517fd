"""A script that is a swarm's only member."""

import torch
from torch import nn

import p2ptrain


def train(home, steps):
    """Return the weights with which it began."""
    torch.manual_seed(0)
    inputs = torch.randn(200, 8)
    classes = (inputs.sum(1) > 0).long()
    net = nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 2))
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    held_out = inputs[:40], classes[:40]
    with p2ptrain.attach(
        net, swarm="old", held_out=held_out, optimizer=optimizer, home=home, steps=1_000_000
    ) as swarm:
        first = {name: one.clone() for name, one in net.state_dict().items()}
        for _ in range(steps):
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(inputs[40:]), classes[40:]).backward()
            optimizer.step()
            swarm.step(160)
    return first
