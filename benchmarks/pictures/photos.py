"""Three friends make a classifier of real photos, with real daemons. Is it right, and as sure as it says?

pip install scikit-learn
python -m benchmarks.pictures.photos waste FOLDER --strangers FOLDER
python -m benchmarks.pictures.photos trap FOLDER --strangers FOLDER --labels FILE --classes 1,4,13
"""

import csv
import time
from functools import cache
from pathlib import Path
from random import Random
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch
from PIL import Image

from benchmarks.pictures import daemons
from benchmarks.pictures.folders import FRIENDS
from benchmarks.store import store
from benchmarks.training.new_groups import visits
from p2ptrain._operations.results.sorting import SURE
from p2ptrain.trainer.libraries import require

DINO = "timm/vit_small_patch14_dinov2.lvd142m"
SIZE = 224

OWN, UNSEEN, STRANGERS = 31, 50, 30
"""Of 31 photos of a class, three friends train on 25."""

STRANGER = "stranger"

Deal = dict[str, list[tuple[str, Path]]]
"""The classes and files of each friend, and those that are `unseen`."""


def deal_photos(folder: Path, rng: Random) -> Deal:
    deal: Deal = {name: [] for name in (*FRIENDS, "unseen")}
    for kind in sorted(one for one in folder.iterdir() if one.is_dir()):
        owners = [*([*FRIENDS] * OWN)[:OWN], *["unseen"] * UNSEEN]
        for owner, file in zip(owners, rng.sample(sorted(kind.iterdir()), len(owners)), strict=True):
            deal[owner].append((kind.name, file))
    return deal


def deal_visits(found: list[tuple[str, str, Path]], rng: Random) -> Deal:
    """Keep a third of each kind's visits apart, and give the friends the others in turn."""
    owners = {}
    for at, kind in enumerate(sorted({one[0] for one in found})):
        some = sorted({visit for name, visit, _ in found if name == kind})
        for turn, visit in enumerate(rng.sample(some, len(some))):
            owners[visit] = "unseen" if turn < round(len(some) / 3) else [*FRIENDS][(at + turn) % 3]
    return {
        name: [(kind, file) for kind, visit, file in found if owners[visit] == name]
        for name in (*FRIENDS, "unseen")
    }


def by_friends(deal: Deal, strangers: list[Path], model: str) -> dict[str, float]:
    """The friends come one after the other, and the last of them runs `try`."""
    classes = ",".join(sorted({kind for some in deal.values() for kind, _ in some}))
    with TemporaryDirectory() as name, daemons.daemons(folder := Path(name), *FRIENDS) as members:
        for owner, some in (
            deal | {"unseen": deal["unseen"] + [(STRANGER, one) for one in strangers]}
        ).items():
            for kind, file in some:
                (folder / owner / kind).mkdir(parents=True, exist_ok=True)
                (folder / owner / kind / file.name).symlink_to(file.resolve())
        settings = [f"model={model}", f"size={SIZE}", "freeze=true", f"classes={classes}"]
        daemons.create(members[0], folder / next(iter(FRIENDS)), settings)
        for owner, member in zip(FRIENDS, members, strict=True):
            if member is not members[0]:
                member.command("join", members[0].invite(), "--yes", "--no-start", f"--data={folder / owner}")
            member.start("start")
            daemons.finish(member)
        assert "3 members" in member.status.node.reason
        member.command("try", str(folder / "unseen"), "-o", str(file := folder / "guesses.csv"))
        return scores(list(csv.reader(file.read_text("utf-8-sig").splitlines()))[1:])


def scores(rows: list[list[str]]) -> dict[str, float]:
    known = [row for row in rows if not row[0].startswith(STRANGER)]
    strangers = [row for row in rows if row[0].startswith(STRANGER)]
    sure = [row for row in known if float(row[2]) >= SURE and not row[3]]
    shares = {
        "right": fmean(row[0].startswith(f"{row[1]}/") for row in known),
        "claimed": fmean(float(row[2]) for row in known),
        "refused": fmean(bool(row[3]) for row in known),
        "strangers_refused": fmean(bool(row[3]) for row in strangers),
        "sorted": len(sure) / len(known),
        "sorted_right": fmean(row[0].startswith(f"{row[1]}/") for row in sure),
    }
    return {name: round(100 * one, 1) for name, one in shares.items()}


class Baseline:
    """Logistic regression on all the friends' photos, with timm's own transform."""

    def __init__(self, model: str) -> None:
        timm = require("timm")
        sized = {"img_size": SIZE} if "vit" in model else {}
        self._net = timm.create_model(f"hf-hub:{model}", pretrained=True, **sized).eval()
        config = timm.data.resolve_data_config({"img_size": SIZE}, model=self._net)
        self._transform = timm.data.create_transform(**config)
        self.seconds: list[float] = []
        self._features = cache(self._compute)

    @torch.no_grad()
    def _compute(self, file: Path) -> Any:
        began = time.process_time()
        inner = self._net.forward_features(self._transform(Image.open(file).convert("RGB"))[None])
        features = self._net.forward_head(inner, pre_logits=True)[0].numpy()
        self.seconds.append(time.process_time() - began)
        return features

    def scores(self, deal: Deal) -> dict[str, float]:
        from sklearn.linear_model import LogisticRegression
        from sklearn.model_selection import GridSearchCV

        own, unseen = [one for name in FRIENDS for one in deal[name]], deal["unseen"]
        regression = LogisticRegression(class_weight="balanced", max_iter=2000)
        search = GridSearchCV(regression, {"C": np.logspace(-3, 2, 6)}, scoring="neg_log_loss", cv=3)
        search.fit([self._features(file) for _, file in own], [kind for kind, _ in own])
        chances = search.predict_proba([self._features(file) for _, file in unseen])
        right = np.mean(search.classes_[chances.argmax(1)] == [kind for kind, _ in unseen])
        claimed = chances.max(1).mean()
        return {"logistic": round(100 * float(right), 1), "logistic_claimed": round(100 * float(claimed), 1)}


@click.command(help=__doc__)
@click.argument("name")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--strangers", required=True, type=Path, help="A folder with JPEG files of something else.")
@click.option("--labels", type=Path, help="A camera trap's `file,class` lines. Otherwise: CLASS/files.")
@click.option("--classes", default="", help="Those of the labels to use, separated by commas.")
@click.option("--model", default=DINO)
@click.option("--deals", default=5)
def main(
    name: str, folder: Path, strangers: Path, labels: Path | None, classes: str, model: str, deals: int
) -> None:
    torch.set_num_threads(1)
    baseline, runs = Baseline(model), []
    for rng in map(Random, range(deals)):
        deal = (
            deal_visits(visits(folder, labels, classes.split(","))[::2], rng)
            if labels
            else deal_photos(folder, rng)
        )
        others = rng.sample(sorted(strangers.rglob("*.jpg")), STRANGERS)
        runs.append(by_friends(deal, others, model) | baseline.scores(deal))
        click.echo(runs[-1], err=True)
    store({"data": name, "model": model, "photo_s": round(fmean(baseline.seconds), 3), "deals": runs})


if __name__ == "__main__":
    main()
