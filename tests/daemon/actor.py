"""A fake trainer without torch. The environment variable ACT selects its behaviour."""

import os
import signal
import subprocess
import sys
from threading import Event

from p2ptrain.protocol.inputs import TrainerReady
from p2ptrain.trainer.process import messages

READY = messages.frame(TrainerReady(step=7, samples=70, parameters=8, blob_bytes=64))


def send(data: bytes) -> None:
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


def receive() -> messages.Command | None:
    body = messages.read_body(sys.stdin.buffer)
    return messages.decode_command(body) if body else None


def main(act: str) -> int:
    assert messages.decode_setup(messages.read_body(sys.stdin.buffer) or b"")
    if act in ("crashes", "crashes and hangs"):
        send(messages.frame(messages.Crashed("out of memory", "use smaller batches")))
        return 1 if act == "crashes" else Event().wait(60) or 1
    if act == "has a faulty GPU":
        send(messages.frame(messages.Crashed("wrong results", "undo any overclocking", is_final=True)))
        return 1
    if act == "runs uncompiled":
        send(messages.frame(messages.TrainerActivity("", slowed=("uncompiled",))))
    if act == "prints an error":
        sys.stderr.write("first line\nValueError: the last line\n\n")
        return 3
    if act == "shows progress":
        for percent in range(3000):
            sys.stderr.write(f"\r{percent} of 3000 {'=' * 90}")
        sys.stderr.write("\ndone\n")
    if act == "leaves a helper":
        subprocess.Popen([sys.executable, "-c", "import time; time.sleep(20)"])
    if act == "sends garbage":
        send(b"\xff" * 64)
    if act == "loads":
        Event().wait(60)
    if act == "loses its GPU":
        for place, name in (("cuda:0", "RTX"), ("cpu", "CPU"), ("cpu", "CPU"), ("cuda:0", "RTX")):
            send(messages.frame(messages.TrainerInfo((messages.DeviceInfo(place, name),))))
    if act == "hashes":
        send(messages.frame(messages.Hashed("0" * 64, 4, b"digests")))
    send(READY)
    while (command := receive()) is not None:
        if isinstance(command, messages.Quit):
            return 0 if act != "ignores quit" else Event().wait(60) or 1
        if isinstance(command, messages.CheckBlob) and act in ("dies", "leaves a helper"):
            os.kill(os.getpid(), getattr(signal, "SIGKILL", 9))
        if isinstance(command, messages.CheckBlob):
            good = command.blob.startswith("0")
            refused = messages.BlobRefused(command.blob, "not finite")
            send(messages.frame(messages.BlobAccepted(command.blob) if good else refused))
    return 0


if __name__ == "__main__":
    sys.exit(main(os.environ["ACT"]))
