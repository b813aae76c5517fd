"""Adult: predict incomes above 50,000 dollars in the 1994 census; 32,561 training and 16,281 test rows."""

import math
from dataclasses import dataclass
from importlib.resources.abc import Traversable
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from p2ptrain.data.loaders import files
from p2ptrain.models.images import perceptron
from p2ptrain.protocol.limits import MIB
from p2ptrain.trainer.losses import classification, smoothed
from p2ptrain.trainer.recipe import Recipe
from p2ptrain.trainer.task import Task

FILES = {"train": "adult.data", "test": "adult.test"}
FILE_BYTES_MAX = 16 * MIB

LABELS = {"<=50K": 0, ">50K": 1}

LONG_TAILED = ("capital-gain", "capital-loss")
"""These features are mostly zero with a few huge values, so they are scaled by log(1 + x)."""

FEATURES = {
    "age": "",
    "workclass": (
        "Private Self-emp-not-inc Self-emp-inc Federal-gov Local-gov State-gov Without-pay Never-worked ?"
    ),
    "fnlwgt": "",
    "education": (
        "Bachelors Some-college 11th HS-grad Prof-school Assoc-acdm Assoc-voc 9th 7th-8th 12th "
        "Masters 1st-4th 10th Doctorate 5th-6th Preschool"
    ),
    "education-num": "",
    "marital-status": (
        "Married-civ-spouse Divorced Never-married Separated Widowed Married-spouse-absent Married-AF-spouse"
    ),
    "occupation": (
        "Tech-support Craft-repair Other-service Sales Exec-managerial Prof-specialty "
        "Handlers-cleaners Machine-op-inspct Adm-clerical Farming-fishing Transport-moving "
        "Priv-house-serv Protective-serv Armed-Forces ?"
    ),
    "relationship": "Wife Own-child Husband Not-in-family Other-relative Unmarried",
    "race": "White Asian-Pac-Islander Amer-Indian-Eskimo Other Black",
    "sex": "Female Male",
    "capital-gain": "",
    "capital-loss": "",
    "hours-per-week": "",
    "native-country": (
        "United-States Cambodia England Puerto-Rico Canada Germany Outlying-US(Guam-USVI-etc) India "
        "Japan Greece South China Cuba Iran Honduras Philippines Italy Poland Jamaica Vietnam Mexico "
        "Portugal Ireland France Dominican-Republic Laos Ecuador Taiwan Haiti Columbia Hungary "
        "Guatemala Nicaragua Scotland Thailand Yugoslavia El-Salvador Trinadad&Tobago Peru Hong "
        "Holand-Netherlands ?"
    ),
}
"""The features in file order, with their categories as in `adult.names`; empty for numeric features.

`?` is a category of its own, because a missing value is informative too.
"""

WIDTHS = tuple(len(values.split()) or 1 for values in FEATURES.values())
"""Input columns per feature: one for a number, or one per category."""


class CensusTable(NamedTuple):
    """The encoded rows.

    values: float32 of shape (rows, columns).
    labels: int64 of shape (rows,); 1 means an income above 50,000 dollars.
    columns: the column names, such as `age` or `sex=Male`.
    """

    values: Tensor
    labels: Tensor
    columns: tuple[str, ...]


def read(folder: Traversable, split: str, *, official: bool = True) -> CensusTable:
    """Read `train` or `test`. Numbers are standardised by the training data, and categories are one-hot.

    Raises:
        ConfigError: a file is missing, damaged or not the official one.
    """
    train = _rows(folder, "train", official)
    rows = train if split == "train" else _rows(folder, split, official)
    values = torch.tensor([row[:-1] for row in rows], dtype=torch.float64)
    reference = values if rows is train else torch.tensor([row[:-1] for row in train], dtype=torch.float64)
    blocks = []
    columns: list[str] = []
    for index, (feature, listed) in enumerate(FEATURES.items()):
        column = values[:, index]
        if listed:
            names = listed.split()
            blocks.append(torch.nn.functional.one_hot(column.long(), len(names)).float())
            columns += [f"{feature}={name}" for name in names]
        else:
            known = reference[:, index]
            deviation = known.std(correction=0).clamp_min(1e-9)
            blocks.append(((column - known.mean()) / deviation).float().unsqueeze(1))
            columns.append(feature)
    labels = torch.tensor([int(row[-1]) for row in rows])
    return CensusTable(torch.cat(blocks, 1), labels, tuple(columns))


def _rows(folder: Traversable, split: str, official: bool) -> list[list[float]]:
    """Return each row as numeric values and category indices, with the label last."""
    file = files.choose(folder, FILES[split])
    content = files.read(file, "census" if official else "", FILE_BYTES_MAX)
    categories = [
        {name: float(index) for index, name in enumerate(FEATURES[one].split())} for one in FEATURES
    ]
    rows = []
    with files.reading(file):
        for number, line in enumerate(content.decode("ascii").splitlines(), 1):
            if not line.strip() or line.startswith("|"):
                continue
            fields = [field.strip() for field in line.split(",")]
            try:
                rows.append(_row(fields, categories))
            except (ValueError, KeyError) as error:
                raise ValueError(f"line {number} is invalid ({error})") from None
        if not rows:
            raise ValueError("it holds no rows")
    return rows


def _row(fields: list[str], categories: list[dict[str, float]]) -> list[float]:
    if len(fields) != len(FEATURES) + 1:
        raise ValueError(f"{len(fields)} fields instead of {len(FEATURES) + 1}")
    row = []
    for feature, field, known in zip(FEATURES, fields[:-1], categories, strict=True):
        number = known[field] if known else float(field)
        if not math.isfinite(number) or number < 0:
            raise ValueError(f"{feature} is {field}")
        row.append(math.log1p(number) if feature in LONG_TAILED else number)
    return [*row, float(LABELS[fields[-1].removesuffix(".")])]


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
    table = read(files.find("census"), split)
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
