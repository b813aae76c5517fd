"""Forks real trainers and daemons from a process that has already imported their modules.

Run it with a listening socket as stdin. Its arguments are the id of the process that it ends with, and the
modules to import.
"""

import ctypes
import gc
import json
import os
import runpy
import select
import shutil
import signal
import socket
import sys
import time
import traceback
from contextlib import suppress
from importlib import import_module
from threading import Thread

SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
NETWORK = "/proc/thread-self/ns/net"


def request(address, argv, pipes):
    """Ask for `python -m MODULE ...` in this thread's environment and network; return the connection."""
    server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    server.connect(address)
    ignored = [number for number in SIGNALS if signal.getsignal(number) is signal.SIG_IGN]
    context = json.dumps((dict(os.environ), os.getcwd(), ignored, argv)).encode()
    with open(NETWORK) as network:
        socket.send_fds(server, [context], [*pipes, network.fileno()])
    return server


def launch(address):
    """Have the server run in place of this process, which only waits, like the launcher on Windows."""
    server = request(address, sys.orig_argv, [0, 1, 2])
    for number in SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    if code := server.recv(1):
        os._exit(code[0])
    os.kill(os.getpid(), signal.SIGKILL)


class ForkedDaemon:
    """The part of `subprocess.Popen` that tests use, for a daemon in a session of its own."""

    def __init__(self, address, argv, log, errors=None):
        with open(os.devnull) as nothing:
            self._server = request(address, argv, [one.fileno() for one in (nothing, log, errors or log)])
        self.pid, self.returncode = int(self._server.recv(16)), None

    def __del__(self):
        self._server.close()

    def poll(self, timeout=0):
        if self.returncode is None and select.select([self._server], [], [], timeout)[0]:
            with self._server:
                self.returncode = int(self._server.recv(16))
        return self.returncode

    def wait(self, timeout=None):
        if self.poll(timeout) is None:
            raise import_module("subprocess").TimeoutExpired("p2ptrain", timeout)
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def is_running(pid):
    """A process that has exited does not count, even if its parent has not collected it."""
    with suppress(OSError), open(f"/proc/{pid}/stat") as status:
        return status.read().rpartition(") ")[2][0] != "Z"
    return False


def serve(listener, owner, modules):
    """Fork for each client. Only the children return, with their connection."""
    gc.disable()
    for module in modules:
        import_module(module)
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while is_running(owner):
        if not select.select([listener], [], [], 1.0)[0]:
            continue
        client = listener.accept()[0]
        if not os.fork():
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.detach()
            return client
        client.close()
    shutil.rmtree(os.path.dirname(listener.getsockname()), ignore_errors=True)
    os._exit(0)


def impersonate(client):
    """Take on the pipes, network, environment and arguments that the client asks for."""
    os.setsid()
    context, (*pipes, network), *_ = socket.recv_fds(client, 1 << 18, 4)
    if not os.path.samestat(os.fstat(network), os.stat(NETWORK)):
        assert ctypes.CDLL(None).setns(network, 0) == 0, "the network namespace cannot be entered"
    os.close(network)
    for number, pipe in enumerate(pipes):
        os.dup2(pipe, number)
        os.close(pipe)
    environment, folder, ignored, sys.orig_argv = json.loads(context)
    sys.argv = sys.orig_argv[2:]
    own = sys.path[0], *os.environ["PYTHONPATH"].split(os.pathsep)
    standard = [one for one in sys.path if one not in own]
    sys.path[:] = [folder, *environment["PYTHONPATH"].split(os.pathsep), *standard]
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    time.tzset()
    for number in SIGNALS:
        usual = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in ignored else usual)


def run_for_launcher(launcher):
    Thread(target=lambda: launcher.recv(1) or os._exit(1), daemon=True).start()  # dies with its launcher
    try:
        import_module("shortcuts").shorten_timers()
        return runpy.run_module(sys.argv[0])["main"]() or 0
    except Exception:  # noqa: BLE001 - as the interpreter would
        traceback.print_exc()
        return 1


def main():
    client = serve(socket.socket(fileno=0), sys.argv[1], sys.argv[2:])
    impersonate(client)
    is_daemon = sys.argv[0] == "p2ptrain"
    if is_daemon and not (pid := os.fork()):
        client.close()
        os.setsid()
        import_module("shortcuts").shorten_timers()
        runpy.run_module("p2ptrain", run_name="__main__")  # exits
    try:
        if is_daemon:
            client.send(b"%d" % pid)
            client.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        else:
            client.send(bytes([run_for_launcher(client)]))
    finally:
        os._exit(0)


if __name__ == "__main__":
    main()
