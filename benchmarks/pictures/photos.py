"""Three friends make a classifier of real photos. Is it right, and as sure as it says?

pip install scikit-learn
python -m benchmarks.pictures.photos waste FOLDER --strangers FOLDER
python -m benchmarks.pictures.photos trap FOLDER --strangers FOLDER --labels FILE --classes 1,4,13
"""

import csv
import hashlib
import time
from functools import partial
from pathlib import Path
from random import Random
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch

from benchmarks.pictures import daemons
from benchmarks.pictures.folders import FRIENDS
from benchmarks.store import store
from benchmarks.training.new_groups import begin, summary_of, visits
from p2ptrain.protocol.types import hash_blob
from p2ptrain.tasks.pictures import answering, classifier
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.config import side_of
from p2ptrain.tasks.pictures.cutting import cut_of
from p2ptrain.tasks.pictures.reading import load_square
from p2ptrain.tasks.pictures.sorting import SURE
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.result import build

DINO = "timm/vit_small_patch14_dinov2.lvd142m"
SIZE = 224

UNSEEN, STRANGERS = 50, 30

STRANGER = "stranger"

Deal = dict[str, list[tuple[str, Path]]]
"""The classes and files of each friend, and those that are `unseen`."""


def deal_photos(folder: Path, count: int, rng: Random) -> Deal:
    deal: Deal = {name: [] for name in (*FRIENDS, "unseen")}
    for kind in sorted(one for one in folder.iterdir() if one.is_dir()):
        files = sorted(kind.iterdir())
        owners = [*["unseen"] * UNSEEN, *([*FRIENDS] * count)[:count]]
        for owner, file in zip(owners, rng.sample(files, len(files)), strict=False):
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


def lay_out(deal: Deal, folder: Path) -> None:
    for owner, some in deal.items():
        for kind, file in some:
            (folder / owner / kind).mkdir(parents=True, exist_ok=True)
            (folder / owner / kind / file.name).symlink_to(file.resolve())


def by_daemons(folder: Path, settings: dict[str, Any]) -> list[Any]:
    """The friends come one after the other, and the last of them runs `try`."""
    with daemons.daemons(folder, *FRIENDS) as members:
        daemons.create(members[0], folder / next(iter(FRIENDS)), [f"{k}={v}" for k, v in settings.items()])
        for owner, member in zip(FRIENDS, members, strict=True):
            if member is not members[0]:
                member.command("join", members[0].invite(), "--yes", "--no-start", f"--data={folder / owner}")
            member.start("start")
            daemons.finish(member)
        assert "3 members" in member.status.node.reason
        member.command("try", str(folder / "unseen"), "-o", str(file := folder / "guesses.csv"))
        return list(csv.reader(file.read_text("utf-8-sig").splitlines()))[1:]


class InProcess:
    """The same with the product's code and no daemon. A photo passes the model only once for all deals."""

    def __init__(self) -> None:
        self._seen: dict[bytes, torch.Tensor] = {}
        self.seconds: list[float] = []

    def rows(self, folder: Path, settings: dict[str, Any]) -> list[Any]:
        summaries = {}
        for owner in FRIENDS:
            begin(folder / f"home-{owner}", folder / owner)
            completed = pictures_task.task.completed(settings | {"freeze": True, "head": "solved"})
            completed["classes"] = settings["classes"].replace(",", "\n")
            model = build(Setup(task="pictures", task_config=completed, device="cpu"))
            model.net.forward_features = partial(self._remembered, model.net.eval().forward_features)
            summary = summary_of(model)
            summaries[hash_blob(summary)] = summary
        head = pictures_task.task.head(model.cfg)
        head.solve(model.net, summaries, summaries.get)
        known = head.solution(model.net, summaries, summaries.get).known
        self._model = model
        return list(
            answering.answers(model.net, model.cfg, answering.pictures_in([folder / "unseen"]), known)
        )

    def _remembered(self, compute: Any, batch: torch.Tensor, **_: Any) -> torch.Tensor:
        keys = [hashlib.sha256(one.contiguous().numpy()).digest() for one in batch]
        for key, one in zip(keys, batch, strict=True):
            if key not in self._seen:
                began = time.process_time()
                self._seen[key] = compute(one[None])[0]
                self.seconds.append(time.process_time() - began)
        return torch.stack([self._seen[key] for key in keys])

    def features(self, some: list[tuple[str, Path]]) -> Any:
        cfg, net = self._model.cfg, self._model.net
        squares = (load_square(file, side_of(cfg), cut_of(cfg))[None] for _, file in some)
        return torch.cat(
            [classifier.features(net, pictures_task.task.head(cfg).prepare(one)) for one in squares]
        ).numpy()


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


def logistic(deal: Deal, source: InProcess) -> dict[str, float]:
    """It gets the friends' held-out photos too, and chooses its penalty by cross-validation."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.model_selection import GridSearchCV

    own = [one for name in FRIENDS for one in deal[name]]
    unseen = [one for one in deal["unseen"] if one[0] != STRANGER]
    regression = LogisticRegression(class_weight="balanced", max_iter=2000)
    search = GridSearchCV(regression, {"C": np.logspace(-3, 2, 6)}, scoring="neg_log_loss", cv=3)
    chances = search.fit(source.features(own), [kind for kind, _ in own]).predict_proba(
        source.features(unseen)
    )
    right = np.mean(search.classes_[chances.argmax(1)] == [kind for kind, _ in unseen])
    claimed = chances.max(1).mean()
    return {"logistic": round(100 * float(right), 1), "logistic_claimed": round(100 * float(claimed), 1)}


@click.command(help=__doc__)
@click.argument("name")
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--strangers", required=True, type=Path, help="A folder with JPEG files of something else.")
@click.option("--labels", type=Path, help="A camera trap's `file,class` lines. Otherwise: CLASS/files.")
@click.option("--classes", default="", help="Those of the labels to use, separated by commas.")
@click.option(
    "--own", multiple=True, default=[37], help="The friends' photos of a class. Of 37, they train on 25."
)
@click.option("--model", default=DINO)
@click.option("--deals", default=5)
@click.option("--daemons", "is_real", is_flag=True, help="Print what real daemons get, and store nothing.")
def main(
    name: str,
    folder: Path,
    strangers: Path,
    labels: Path | None,
    classes: str,
    own: tuple[int, ...],
    model: str,
    deals: int,
    is_real: bool,
) -> None:
    torch.set_num_threads(1)
    source = InProcess()
    for count in own:
        runs = []
        for rng in map(Random, range(deals)):
            if labels:
                deal = deal_visits(visits(folder, labels, classes.split(","))[::2], rng)
            else:
                deal = deal_photos(folder, count, rng)
            kinds = ",".join(sorted({kind for some in deal.values() for kind, _ in some}))
            deal["unseen"] += [
                (STRANGER, one) for one in rng.sample(sorted(strangers.rglob("*.jpg")), STRANGERS)
            ]
            settings = {"model": model, "size": SIZE, "freeze": "true", "classes": kinds}
            with TemporaryDirectory() as place:
                lay_out(deal, Path(place))
                if is_real:
                    click.echo(scores(by_daemons(Path(place), settings)))
                else:
                    runs.append(scores(source.rows(Path(place), settings)) | logistic(deal, source))
        if runs:
            data = name if labels else f"{name}, {count} of a class"
            store({"data": data, "model": model, "photo_s": round(fmean(source.seconds), 3), "deals": runs})


if __name__ == "__main__":
    main()
