"""The images with predictions that tasks give to the swarm's page."""

from dataclasses import replace
from io import BytesIO

import msgspec
import pytest
import torch
from PIL import Image

from p2ptrain.models.classification import random_gallery
from p2ptrain.tasks import digits
from p2ptrain.trainer.process.messages import HEAD_BYTES, LabelledImage, decode_reply, frame
from p2ptrain.trainer.sampling import gallery_reply


def test_a_gallery_shows_bright_images_and_leaves_the_model_training() -> None:
    cfg = digits.task.configure({})
    net = digits.task.model(cfg)
    images = gallery_reply(digits.task, cfg, net, 0).images
    assert len(images) == 8
    assert all(Image.open(BytesIO(one.jpeg)).getextrema()[1] > 200 for one in images)
    assert net.training


def test_large_noise_and_long_names_fit_the_limits() -> None:
    noise = 255 * torch.randint(2, (3, 96, 96), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    gallery = random_gallery([(noise, 0)], lambda _: torch.tensor([[0.25, 0.75]]), lambda at: str(at) * 99)
    (image,) = msgspec.msgpack.decode(msgspec.msgpack.encode(gallery), type=list[LabelledImage])
    assert (image.predicted[0], image.probability, image.label[0]) == ("1", 0.75, "0")


@pytest.mark.parametrize("image", [LabelledImage(bytes(5000), "a", 0.5, "a"), torch.zeros(1)])
def test_an_invalid_gallery_is_reported_without_breaking_the_pipe(image) -> None:
    task = replace(digits.task, gallery=lambda net, cfg: [image])
    reply = gallery_reply(task, None, torch.nn.Identity(), 0)
    assert "`gallery`" in decode_reply(frame(reply)[HEAD_BYTES:]).reason
