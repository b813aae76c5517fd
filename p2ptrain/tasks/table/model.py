"""Builds a table's model from the swarm's settings, and computes its loss."""

import torch
from torch import Tensor, nn

from p2ptrain.data.table_schema import TableSchema
from p2ptrain.models import start
from p2ptrain.tasks.table import network
from p2ptrain.tasks.table.config import Config, schema_of
from p2ptrain.trainer import losses


def features(cfg: Config) -> list[int]:
    """Return the number of the model's inputs from each column."""
    return [column.width for column in schema_of(cfg).inputs]


def model(cfg: Config) -> nn.Module:
    net = network_for(cfg, schema_of(cfg))
    if cfg.start:
        start.load_into(net, cfg.start)
    return net


def network_for(cfg: Config, schema: TableSchema) -> nn.Module:
    return _first_network(cfg, schema) if schema.edition == 1 else _network(cfg, schema)


def _first_network(cfg: Config, schema: TableSchema) -> nn.Module:
    layers: list[nn.Module] = []
    for before in (sum(one.width for one in schema.inputs), cfg.width):
        layers += [nn.Linear(before, cfg.width), nn.ReLU(), nn.Dropout(cfg.dropout)]
    return nn.Sequential(*layers, nn.Linear(cfg.width, len(schema.target.categories) or 1))


def _network(cfg: Config, schema: TableSchema) -> nn.Module:
    widths = [one.width for one in schema.inputs]
    outputs = len(schema.target.categories) or 1
    net = network.build(sum(widths), schema.number_places, cfg.waves, cfg.width, outputs, cfg.dropout)
    net.penalty = cfg.penalty
    first = torch.split(net.get_parameter("first.weight").detach(), list(widths), 1)
    for column, weights in zip(schema.inputs, first, strict=True):
        if column.is_constant:  # a value that nobody has trained on must change nothing
            weights.zero_()
    return net


def prepare(cfg: Config, batch: tuple[Tensor, Tensor], training: bool) -> tuple[Tensor, Tensor]:
    inputs, targets = batch
    if training and cfg.label_smoothing and cfg.classes:
        targets = losses.smoothed(targets, len(cfg.classes.split("\n")), cfg.label_smoothing)
    return inputs, targets


def loss(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return each example's cross-entropy, or its squared error relative to the target's variance."""
    inputs, targets = batch
    if targets.is_floating_point() and targets.ndim == 1:
        return (net(inputs)[:, 0].float() - targets) ** 2, {}
    return losses.classification(net, batch)


def training_loss(net: nn.Module, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, dict[str, Tensor]]:
    """Return `loss`, and in training add the cost of the weights."""
    found, metrics = loss(net, batch)
    if net.training and isinstance(net, network.Network):
        found = found + net.cost()
    return found, metrics
