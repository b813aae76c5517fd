"""Runs a p2ptrain command, and passes its questions to the user. `cli/relayed.py` is the other end."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from p2ptrain.protocol.errors import ControlError

OUTPUT_BYTES_MAX = 2**24

Ask = Callable[[str], Awaitable[str | None]]
"""Gets the output since the last answer, whose last line is the question. None declines."""


async def converse(home: Path, words: Sequence[str], ask: Ask) -> str:
    """Return the command's output after its last question. Raises ControlError with that if it fails."""
    argv = [sys.executable, "-u", "-m", "p2ptrain.cli.relayed", "--home", str(home), *words]
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.STDOUT, limit=OUTPUT_BYTES_MAX
        )
    except OSError as error:
        raise ControlError(f"`p2ptrain {words[0]}` did not run: {error}") from None
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        while True:
            answer = await ask(_text(await process.stdout.readuntil(b"\0")))
            if answer is None:
                process.stdin.close()
            else:
                process.stdin.write(f"{answer}\n".encode())
    except asyncio.IncompleteReadError as end:
        output = _text(end.partial)
    except asyncio.CancelledError:  # the user has closed `top`
        if process.returncode is None:
            process.kill()
        raise
    finally:
        process.stdin.close()
        await process.wait()
    if process.returncode:
        raise ControlError(output or f"`p2ptrain {words[0]}` failed")
    return output


def _text(output: bytes) -> str:
    return output.decode(errors="replace").replace("\r\n", "\n").rstrip("\0").rstrip()
