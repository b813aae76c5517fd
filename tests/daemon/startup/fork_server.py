"""Forks real trainers from a process that has imported torch, which saves two CPU seconds each.

The process that the daemon starts only hands over its pipes and waits, like the launcher on Windows.
"""

import gc
import json
import os
import runpy
import signal
import socket
import sys
import traceback
from threading import Thread

WORKER = "p2ptrain.trainer.process.worker"


def launch(address):
    """Have the server run the trainer in place of this process, and exit as the trainer does."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(address)
    context = dict(os.environ), os.getcwd(), sys.path, sys.orig_argv
    socket.send_fds(server, [json.dumps(context).encode()], [0, 1, 2])
    if code := server.recv(1):
        os._exit(code[0])
    os.kill(os.getpid(), signal.SIGKILL)


def serve(listener):
    gc.disable()
    import p2ptrain.trainer.engine  # noqa: F401

    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        with listener.accept()[0] as launcher:
            if not os.fork():
                try:
                    launcher.send(bytes([train(launcher)]))
                finally:
                    os._exit(0)


def train(launcher):
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    context, pipes, *_ = socket.recv_fds(launcher, 1 << 18, 3)
    for number, pipe in enumerate(pipes):
        os.dup2(pipe, number)
        os.close(pipe)
    environment, folder, path, sys.orig_argv = json.loads(context)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    sys.path[:] = [folder, *path]
    Thread(target=lambda: launcher.recv(1) or os._exit(1), daemon=True).start()  # dies with its launcher
    try:
        return runpy.run_module(WORKER)["main"]()
    except Exception:  # noqa: BLE001 - as the interpreter would
        traceback.print_exc()
        return 1


if __name__ == "__main__":
    serve(socket.socket(fileno=0))
