"""Turns rows of standard scores and category numbers into the network's inputs."""

import numpy as np
import torch
from torch import Tensor

from p2ptrain.data.table_schema import CLIP, TableSchema

SQUASH = 3.0
SQUASHED_MAX = 30.0
"""From edition 2 on, a score beyond the first figure grows like its logarithm, up to the second."""

HOUR_SPREAD = 7.0
"""The standard deviation of the hours of a day."""


def encode_rows(schema: TableSchema, rows: Tensor) -> Tensor:
    """Expand the output of `ParsedColumn.read` from (rows, columns) to (rows, model inputs)."""
    widths = [column.width for column in schema.inputs]
    # By columns, and in the huge pages that numpy asks for, it is faster to fill.
    inputs = torch.from_numpy(np.empty((sum(widths), len(rows)), np.float32)).to(rows.device)
    for column, values, out in zip(schema.inputs, rows.T, torch.split(inputs, widths), strict=True):
        if column.kind == "category":
            _one_hot(values, out[column.spare :])
            if column.spare:
                _two_hot(-1 - values, out[: column.spare])
        elif column.kind == "weekday":
            _one_hot(values, out)
        elif column.kind == "hour":
            angles = values * (torch.pi / 12)
            out[:] = torch.stack([(values - 12) / HOUR_SPREAD, angles.sin(), angles.cos()]).nan_to_num()
        else:
            scores = torch.nan_to_num(values, out=out[0])
            if schema.edition > 1:
                scores.div_(SQUASH).asinh_().mul_(SQUASH)
            limit = CLIP if schema.edition == 1 else SQUASHED_MAX
            scores.clamp_(-limit, limit)
            out[1] = values.isnan() if values.sum().isnan() else 0
    return inputs.T


def _one_hot(codes: Tensor, out: Tensor) -> None:
    torch.eq(codes, torch.arange(len(out), device=codes.device)[:, None], out=out)


def _two_hot(codes: Tensor, out: Tensor) -> None:
    """Set the inputs of both digits of each code. A negative code sets none."""
    digits = torch.arange(len(out), device=codes.device)[:, None]
    out[:] = (codes >= 0) & ((codes % len(out) == digits) | (codes // len(out) == digits))
