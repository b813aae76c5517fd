"""Rounds a fragment at a keyframe, and writes and reads it as one part of a snapshot.

A part always gives back the same bits. It is small if the fragment has just been rounded: 1.53 bytes a value,
or 1.14 without momentum. Otherwise it takes 6 or 4.

    u32 values | u8 form of the weights | u8 form of the velocity | weights | velocity

Rounding must give the same bits on every computer, so it uses no sum. It must also leave rounded values as
they are, because that is how `write` finds their levels again.
"""

import struct
from enum import IntEnum
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from p2ptrain.protocol.errors import WeightsError
from p2ptrain.trainer.diloco import rule
from p2ptrain.trainer.diloco.rule import Values

Bits = npt.NDArray[np.uint16]
Levels = npt.NDArray[np.int16]

HEAD = struct.Struct("<IBB")

BLOCK = 256
"""Values that share a scale."""

SCALE_MIN = np.float32(1e-30)
"""Smaller scales become 0. Computers differ in how they treat subnormal numbers."""


class Fragment(NamedTuple):
    """Shared weights as float32 and their velocity as bfloat16, both of shape (values,)."""

    weights: Values
    velocity: Bits

    def stepped(self, mean: Values, rate: float, momentum: float) -> tuple[Fragment, Values]:
        """Return the fragment after an outer step, and that step."""
        velocity = rule.from_bfloat16(self.velocity)
        step = rule.outer_step(velocity, mean, rate, momentum)
        return Fragment(self.weights + step, rule.to_bfloat16(velocity)), step


class Form(IntEnum):
    ZERO = 0
    ROUNDED = 1
    """A float32 scale for each block, and then a plane for each bit of the levels, the lowest first."""
    PLAIN = 2


class Grid(NamedTuple):
    """Evenly spaced levels around 0.

    bits: of a level.
    scale_bits: the significant bits of a scale. They are so few that each level times the scale is exact.
    """

    bits: int
    scale_bits: int

    @property
    def top(self) -> int:
        return (1 << (self.bits - 1)) - 1

    def split(self, values: Values) -> tuple[Values, Levels]:
        """Return the scales, of shape (blocks, 1), and the nearest levels, of shape (blocks, BLOCK)."""
        blocks = np.zeros((-(-len(values) // BLOCK), BLOCK), np.float32)
        blocks.reshape(-1)[: len(values)] = values
        exact = np.abs(blocks).max(1, keepdims=True) / np.float32(self.top)
        dropped = np.uint32(24 - self.scale_bits)
        scales = (exact.view(np.uint32) >> dropped << dropped).view(np.float32)
        scales[scales < SCALE_MIN] = 0
        blocks /= np.where(scales > 0, scales, np.float32(1))
        return scales, np.rint(blocks, out=blocks).astype(np.int16)

    def round(self, values: Values) -> Values:
        return _join(*self.split(values), len(values))

    def pack(self, values: Values) -> bytes | None:
        """Return the form `ROUNDED`, or None if that would change a value."""
        scales, levels = self.split(values)
        if not np.array_equal(_join(scales, levels, len(values)).view(np.uint32), values.view(np.uint32)):
            return None
        codes = levels.reshape(-1)[: len(values)] + np.int16(self.top)
        planes = [np.packbits(codes & np.int16(1 << bit) > 0) for bit in range(self.bits)]
        return scales.tobytes() + b"".join(plane.tobytes() for plane in planes)

    def packed_bytes(self, count: int) -> int:
        return 4 * -(-count // BLOCK) + self.bits * -(-count // 8)

    def unpack(self, data: memoryview, count: int) -> Values:
        blocks = -(-count // BLOCK)
        scales = _checked(np.frombuffer(data, "<f4", blocks)).reshape(blocks, 1)
        planes = np.frombuffer(data, np.uint8, offset=4 * blocks).reshape(self.bits, -1)
        levels = np.full(blocks * BLOCK, -self.top, np.int16)
        for bit, plane in enumerate(planes):
            levels += np.unpackbits(plane, count=len(levels)) * np.int16(1 << bit)
        return _join(scales, levels.reshape(blocks, BLOCK), count)


WEIGHTS = Grid(bits=9, scale_bits=15)
VELOCITY = Grid(bits=3, scale_bits=6)
"""On the scale model, 8 and 4 bits or 10 and 2 gave a higher loss."""


def rounded(fragment: Fragment) -> Fragment:
    """Return a fragment as it is after a keyframe."""
    velocity = VELOCITY.round(rule.from_bfloat16(fragment.velocity))
    return Fragment(WEIGHTS.round(fragment.weights), rule.to_bfloat16(velocity))


def write(fragment: Fragment) -> list[bytes]:
    """Return the sections of a fragment's part."""
    weights_form, weights = _written(WEIGHTS.pack(fragment.weights), fragment.weights)
    velocity = rule.from_bfloat16(fragment.velocity)
    velocity_form = Form.ZERO
    momentum = b""
    if velocity.any():
        velocity_form, momentum = _written(VELOCITY.pack(velocity), fragment.velocity)
    return [HEAD.pack(len(fragment.weights), weights_form, velocity_form), weights, momentum]


def read(part: bytes) -> Fragment:
    """Return the fragment in a part. Raises WeightsError if there is none, or if it is not finite."""
    if len(part) < HEAD.size:
        raise WeightsError("a part of a snapshot is too short")
    count, weights_form, velocity_form = HEAD.unpack_from(part)
    weights_bytes = {Form.ROUNDED: WEIGHTS.packed_bytes(count), Form.PLAIN: 4 * count}
    velocity_bytes = {Form.ZERO: 0, Form.ROUNDED: VELOCITY.packed_bytes(count), Form.PLAIN: 2 * count}
    if not count or weights_form not in weights_bytes or velocity_form not in velocity_bytes:
        raise WeightsError("a part of a snapshot has an unknown form")
    middle = HEAD.size + weights_bytes[weights_form]
    if len(part) != middle + velocity_bytes[velocity_form]:
        raise WeightsError(f"{len(part)} bytes are not a snapshot of {count} values")

    section = memoryview(part)[HEAD.size : middle]
    if weights_form == Form.ROUNDED:
        weights = WEIGHTS.unpack(section, count)
    else:
        weights = np.frombuffer(section, "<f4").copy()

    section = memoryview(part)[middle:]
    if velocity_form == Form.ROUNDED:
        velocity = rule.to_bfloat16(VELOCITY.unpack(section, count))
    elif velocity_form == Form.PLAIN:
        velocity = np.frombuffer(section, "<u2").copy()
    else:
        velocity = np.zeros(count, "<u2")
    _checked(rule.from_bfloat16(velocity))
    return Fragment(_checked(weights), velocity)


def _written(packed: bytes | None, plain: Values | Bits) -> tuple[Form, bytes]:
    if packed is None:
        return Form.PLAIN, plain.tobytes()
    return Form.ROUNDED, packed


def _join(scales: Values, levels: Levels, count: int) -> Values:
    values: Values = (levels * scales).reshape(-1)[:count]
    return values


def _checked(values: Values) -> Values:
    if not (np.isfinite(values).all() and np.abs(values).max() <= rule.MAGNITUDE_MAX):
        raise WeightsError("the weights are not finite")
    return values
