"""Adult: predict incomes above 50,000 dollars in the 1994 census; 32,561 training and 16,281 test rows."""

from dataclasses import dataclass

from torch import Tensor, nn
from torch.utils.data import TensorDataset

from p2ptrain.tasks.loaders import census, files
from p2ptrain.tasks.models.small import perceptron
from p2ptrain.trainer.losses import classification, smoothed
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task

WIDTHS = tuple(len(values.split()) or 1 for values in census.FEATURES.values())
"""Input columns per feature: one for a number, or one per category."""


@dataclass(frozen=True, kw_only=True)
class Config(Recipe):
    """Settings of the model.

    width: width of each hidden layer.
    layers: number of hidden layers.
    dropout: dropout rate after each hidden layer.
    """

    width: int = 32
    layers: int = 1
    dropout: float = 0.2


def model(cfg: Config) -> nn.Module:
    return perceptron(sum(WIDTHS), 2, cfg.width, cfg.layers, cfg.dropout)


def data(cfg: Config, split: str) -> TensorDataset:
    table = census.read(files.find("census"), split)
    return TensorDataset(table.values, table.labels)


def prepare(cfg: Config, batch: tuple[Tensor, Tensor], training: bool) -> tuple[Tensor, Tensor]:
    values, labels = batch
    return values, smoothed(labels, 2, cfg.label_smoothing) if training and cfg.label_smoothing else labels


task = Task(
    "census",
    version="1",
    model=model,
    data=data,
    loss=classification,
    config=Config,
    features=lambda cfg: WIDTHS,
    prepare=prepare,
)
