"""Runs `swarm create`, and then trains for the daemon that has started it. See `spare.py`."""

import functools
import gc
import json
import os
import sys

from p2ptrain.system import garbage
from p2ptrain.system.allocator import release_freed_memory
from p2ptrain.trainer import activity
from p2ptrain.trainer.process.messages import take_pipes

DONE = b"\0drafted\0"


def line_of(value: object) -> bytes:
    """Unlike msgspec, json keeps a file's name that is not UTF-8."""
    return f"{json.dumps(value)}\n".encode()


def main() -> int:
    garbage.put_off()
    from p2ptrain.cli.main import run_command

    reading, writing = take_pipes()
    if not (line := reading.readline()):
        return 0
    variables = dict(os.environ)
    sys.argv[1:] = json.loads(line)
    if code := run_command():
        return code
    _forget_draft(variables)
    sys.stderr.flush()
    os.write(2, DONE)
    if not reading.peek(1):  # the user has declined, or the daemon needs another trainer
        return 0
    from p2ptrain.trainer.process import worker

    return worker.main(pipes=(reading, writing))


def _forget_draft(variables: dict[str, str]) -> None:
    """Keep only the imports. What was read or built refers to the draft's folder, which is about to move."""
    for name, module in list(sys.modules.items()):
        for one in vars(module).values() if name.startswith("p2ptrain.") else ():
            if isinstance(one, functools._lru_cache_wrapper):
                one.cache_clear()
    for name in [name for name in os.environ if name.startswith("P2PTRAIN_") and name not in variables]:
        del os.environ[name]
    os.environ.update(variables)
    activity.warnings.clear()
    activity.slowed.clear()
    gc.collect()
    release_freed_memory()


if __name__ == "__main__":
    sys.exit(main())
