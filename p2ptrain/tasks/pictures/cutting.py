"""Cuts a picture to the square that is read, as a pretrained model's config says."""

from typing import NamedTuple

from PIL import Image

from p2ptrain.tasks.pictures.config import Config, Preprocessing, preprocessing_of


class Cut(NamedTuple):
    """The way of timm's transform to a square of `size`. An export must predict as `try` does."""

    schema: Preprocessing
    size: int

    def square(self, picture: Image.Image, side: int) -> Image.Image:
        """Return a square of `side` pixels, whose centre is what timm would show the model.

        Only the part that shows is resized, so that a very narrow picture does not grow without bound.
        """
        width, height = self._resized(*picture.size)
        left, top = self._start(width, side), self._start(height, side)
        shown = max(left, 0), max(top, 0), min(left + side, width), min(top + side, height)
        part = picture.resize(
            (shown[2] - shown[0], shown[3] - shown[1]),
            Image.Resampling[self.schema.interpolation.upper()],
            (
                shown[0] * picture.width / width,
                shown[1] * picture.height / height,
                shown[2] * picture.width / width,
                shown[3] * picture.height / height,
            ),
        )
        border = tuple(round(255 * one) for one in self.schema.mean)
        square = Image.new("RGB", (side, side), border if self.schema.crop_mode == "border" else 0)
        square.paste(part, (shown[0] - left, shown[1] - top))
        return square

    def _resized(self, width: int, height: int) -> tuple[int, int]:
        scaled = int(self.size / self.schema.crop_pct)
        if self.schema.crop_mode == "squash":
            return scaled, scaled
        if self.schema.crop_mode == "border":
            ratio = max(width, height) / scaled
            return max(1, round(width / ratio)), max(1, round(height / ratio))
        shorter = min(width, height)
        return scaled * width // shorter, scaled * height // shorter

    def _start(self, length: int, side: int) -> int:
        """Return where the square begins along a resized edge. It rounds as torchvision does."""
        spare = length - self.size
        return (round(spare / 2) if spare >= 0 else -(-spare // 2)) - round((side - self.size) / 2)


def cut_of(cfg: Config) -> Cut | None:
    """Return None if the swarm simply takes the central square."""
    return Cut(preprocessing_of(cfg.schema), cfg.size) if cfg.model and cfg.has_second_edition else None
