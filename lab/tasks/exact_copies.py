"""The search for copied pictures by comparing all pairs, and the edits that it should see through."""

import io

import numpy as np
from PIL import Image, ImageEnhance

from p2ptrain.tasks.pictures.likeness import COPY_DISTANCE, COPY_RATIO, CROWD, SIDE, points


def saved(picture, quality):
    picture.save(file := io.BytesIO(), "JPEG", quality=quality)
    return Image.open(file)


EDITS = {
    "resized": lambda one: one.resize((one.width * 3 // 4, one.height * 3 // 4)),
    "recompressed": lambda one: saved(one, 40),
    "mirrored": lambda one: saved(one.transpose(Image.Transpose.FLIP_LEFT_RIGHT), 75),
    "turned": lambda one: saved(one.transpose(Image.Transpose.ROTATE_90), 75),
    "brightened": lambda one: ImageEnhance.Brightness(one).enhance(1.4),
    "cropped": lambda one: one.crop((one.width // 24, 0, one.width, one.height - one.height // 24)),
}


def thumbnails(pictures):
    made = (one.convert("L").resize((SIDE, SIDE), Image.Resampling.BOX).tobytes() for one in pictures)
    return np.frombuffer(b"".join(made), np.uint8).reshape(-1, SIDE * SIDE)


def exact(old, new):
    """Return the number of each new picture's original, or -1."""
    before, found = points(old).astype(np.float32), []
    lengths, crowd = np.square(before).sum(1), min(CROWD, len(old) - 1)
    for block in np.split(points(new).astype(np.float32), range(64, len(new), 64)):
        grids = block.reshape(-1, SIDE, SIDE)
        views = [np.rot90(one, turns, (1, 2)) for one in (grids, grids[:, :, ::-1]) for turns in range(4)]
        products = np.maximum.reduce([one.reshape(len(block), -1) @ before.T for one in views])
        gaps = np.sqrt((np.square(block).sum(1)[:, None] + lengths - 2 * products).clip(0))
        limit = np.minimum(COPY_DISTANCE, COPY_RATIO * np.partition(gaps, crowd, 1)[:, crowd])
        found.append(np.where(gaps.min(1) < limit, gaps.argmin(1), -1))
    return np.concatenate(found)
