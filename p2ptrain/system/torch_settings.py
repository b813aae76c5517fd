"""Sets the variables that torch reads when it is imported. The processes of a command inherit them."""

import os

from p2ptrain.system import caches


def apply() -> None:
    """Torch's own cache is in a temporary folder, and its pool of compilers would take a gigabyte."""
    os.environ.setdefault("TORCHINDUCTOR_CACHE_DIR", str(caches.path() / "compiled"))
    os.environ.setdefault("TORCHINDUCTOR_COMPILE_THREADS", "1")
    os.environ.setdefault("TRITON_DEFAULT_FP_FUSION", "1")  # Triton 3.9 warns that this default will end
