"""A task that counts as a language model, with a compiler that never ends."""

import subprocess
import sys
from contextlib import suppress
from dataclasses import replace

import paced
import torch
from torch import nn

COMPILER = "import time; print('the compiler is at work', flush=True); time.sleep(600)"


def model(cfg):
    net = paced.model(cfg)
    net[0].words, net._no_split_modules = nn.Embedding(1, 1), ["Linear"]
    return net


def wait_for_a_compiler(*_):
    sys.stderr.write("the compiler runs\n")
    with suppress(BaseException):  # as careless code may
        subprocess.run([sys.executable, "-S", "-c", COMPILER], stdout=sys.stderr)
    while True:
        pass


if paced.IN_DAEMON:
    torch.compile = lambda *_, **__: wait_for_a_compiler

task = replace(paced.task, model=model)
