"""Three friends with different pictures make one classifier, by p2ptrain and by other means.

python -m benchmarks.pictures together cifar10 --seed 1
pip install flwr scikit-learn && python -m benchmarks.pictures others cifar10 --seed 1
python -m benchmarks.pictures large 20000 10
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from benchmarks.pictures import daemons, folders
from benchmarks.store import store
from p2ptrain.cli.common.options import option_group

RESNET = "timm/resnet18.a1_in1k"

friends_options = option_group(
    click.argument("data", type=click.Choice(["cifar10", "fashion"])),
    click.option("--seed", default=1, help="Of the deal."),
    click.option("--size", default=64),
)


@contextmanager
def dealt(data: str, seed: int) -> Iterator[Path]:
    with TemporaryDirectory() as name:
        folders.deal(Path(name), data, seed)
        yield Path(name)


@click.group(help=__doc__)
def main() -> None: ...


@main.command()
@friends_options
@click.option("--tune", default=0, help="Fine-tune for so many steps each.")
@click.option("--trained", default=0, help="Train the head for so many steps each, and solve nothing.")
@click.option("--set", "extra", multiple=True)
def together(data: str, seed: int, size: int, tune: int, trained: int, extra: tuple[str, ...]) -> None:
    """Real daemons that are all online."""
    settings = [
        f"model={RESNET}",
        f"size={size}",
        *([] if tune else ["freeze=true"]),
        *(["head=trained"] if trained else []),
    ]
    way = f"tuned {tune}" if tune else f"trained {trained}" if trained else "together"
    with dealt(data, seed) as folder:
        figures = daemons.together(
            folder, [*settings, *extra], tune or trained, judges=3 if size <= 64 else 1
        )
    store({"data": data, "seed": seed, "size": size, "way": " ".join([way, *extra])} | figures)


@main.command()
@friends_options
@click.option("--steps", default=400)
def scratch(data: str, seed: int, size: int, steps: int) -> None:
    """Real daemons train the network without `model`. Would solving its head at the end help?"""
    from benchmarks.pictures.afterwards import solved_afterwards

    run = {"data": data, "seed": seed, "size": size}
    with dealt(data, seed) as folder:
        figures = daemons.together(folder, [f"size={size}"], steps, judges=1)
        store(run | {"way": f"scratch {steps}"} | figures)
        store(run | {"way": f"scratch {steps}, solved"} | figures | solved_afterwards(folder))


@main.command()
@friends_options
def turns(data: str, seed: int, size: int) -> None:
    """Real daemons that are never online together, and a server without torch."""
    with dealt(data, seed) as folder:
        figures = daemons.in_turns(folder, [f"model={RESNET}", f"size={size}", "freeze=true"])
    store({"data": data, "seed": seed, "size": size, "way": "turns"} | figures)


@main.command()
@friends_options
def others(data: str, seed: int, size: int) -> None:
    """Logistic regression on the pooled features, and Flower's FedAvg."""
    from benchmarks.pictures.others import Features, flower, logistic

    with dealt(data, seed) as folder:
        found = Features(folder, RESNET, size)
    run = {"data": data, "seed": seed, "size": size}
    store(run | {"way": "logistic"} | logistic(found))
    store(run | {"way": "flower"} | flower(found, adjusts=False))
    store(run | {"way": "flower adjusted"} | flower(found, adjusts=True))


@main.command()
@click.argument("count", type=int)
@click.argument("classes", type=int)
@click.option("--model", default=RESNET)
@click.option("--size", default=64)
def large(count: int, classes: int, model: str, size: int) -> None:
    """One real daemon with COUNT of CIFAR-10's pictures. Beyond ten CLASSES, the labels mean nothing."""
    pictures, labels = folders.read("cifar10", "train")
    with TemporaryDirectory() as name:
        for at in range(count):
            label = labels[at] if classes == 10 else at % classes
            folders.write(Path(name, "photos", f"kind{label}", f"{at}.png"), pictures[at])
        settings = [f"model={model}", f"size={size}", "freeze=true"]
        figures = daemons.alone(Path(name), Path(name, "photos"), settings)
    store({"way": "large", "pictures": count, "classes": classes, "model": model, "size": size} | figures)


if __name__ == "__main__":
    main()
