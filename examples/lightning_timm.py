"""A timm model in Lightning, with one image folder per class: python lightning_timm.py photos/

A friend runs it on images of the same classes, with the invite in P2PTRAIN_INVITE.
"""

import argparse

import lightning
import timm
import torch
from torch.utils.data import DataLoader, random_split
from torchvision.datasets import ImageFolder

import p2ptrain

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("images")
parser.add_argument("--model", default="hf-hub:timm/resnet18.a1_in1k")
parser.add_argument("--steps", type=int, default=300)
parser.add_argument("--size", type=int, default=224)
parser.add_argument("--wait-for", type=int, default=0, help="number of peers to wait for before training")
args = parser.parse_args()


class Classifier(lightning.LightningModule):
    def __init__(self, classes):
        super().__init__()
        self.net = timm.create_model(args.model, pretrained=True, num_classes=classes)

    def training_step(self, batch, _):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.log("val_loss", self.training_step(batch, index))

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=3e-4)


images = ImageFolder(args.images, timm.data.create_transform(args.size))
train, held_out = random_split(images, [0.8, 0.2], torch.Generator().manual_seed(0))
module = Classifier(len(images.classes))
trainer = lightning.Trainer(
    max_steps=args.steps,
    devices=1,
    log_every_n_steps=10,
    callbacks=[p2ptrain.lightning.Swarm("animals", wait_for=args.wait_for)],
)
trainer.fit(module, DataLoader(train, 16, shuffle=True), DataLoader(held_out, 16))
print(f"loss {trainer.validate(module, DataLoader(held_out, 16), verbose=False)[0]['val_loss']:.4f}")
