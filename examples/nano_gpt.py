"""A small GPT on bytes, in a plain loop: python nano_gpt.py my.txt

A friend runs it on a text of their own, with the invite in the variable P2PTRAIN_INVITE.
"""

import argparse
from pathlib import Path

import torch
from torch import nn

import p2ptrain

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", type=Path)
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--width", type=int, default=128)
parser.add_argument("--wait-for", type=int, default=0, help="number of peers to wait for before training")
parser.add_argument("--strategy", default="gossip", help="diloco sends far less")
args = parser.parse_args()
CONTEXT, BATCH, DEVICE = 64, 16, "cuda" if torch.cuda.is_available() else "cpu"


class GPT(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True, norm_first=True)
            for _ in range(3)
        )
        self.norm = nn.LayerNorm(width)
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, tokens, targets):
        hidden = self.tokens(tokens) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, DEVICE)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        logits = self.norm(hidden) @ self.tokens.weight.T
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def get_batch(data, count):
    rows = data[torch.randint(len(data) - CONTEXT, (count, 1)) + torch.arange(CONTEXT + 1)].long().to(DEVICE)
    return rows[:, :-1], rows[:, 1:]


torch.manual_seed(1)
text = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
train, rest = text.tensor_split([len(text) * 9 // 10])
held_out = get_batch(rest, 64)
model = GPT(args.width).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

plan = {"steps": args.steps, "strategy": args.strategy}
swarm = p2ptrain.attach(model, swarm="nano", held_out=held_out, optimizer=optimizer, **plan)
swarm.wait_for(args.wait_for)
for step in swarm.remaining(BATCH):
    _, loss = model(*get_batch(train, BATCH))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 100 == 0:
        print(f"step {step}: {loss.item():.3f}")
print(f"loss {model(*held_out)[1].item():.4f}")
