"""Times one step of each model at each size, on two images and one thread.

python -m benchmarks.training.sizes
"""

import torch

from benchmarks.store import store
from lab.trainer.sizes import CIFAR, imagenet, step
from p2ptrain.models import images as models

TINY = (64, 200)


def main() -> None:
    torch.set_num_threads(1)
    for name in models.MODELS:
        for size, classes in (CIFAR, TINY, imagenet(name)):
            seen = step(name, size, classes)
            assert seen.gradient > 0, name
            figures = {one: getattr(seen, one) for one in ("trainable", "blob_bytes", "build_s", "step_s")}
            store({"model": name, "pixels": size, "classes": classes, **figures})


if __name__ == "__main__":
    main()
