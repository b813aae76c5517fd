"""One member of the benchmark: benchmarks.other_systems.member WORK SYSTEM RANK FIRST NUMBERS STEPS.

FIRST is the first member's first line of output, which tells the second how to connect. Both then wait for a
line of input. `average` averages NUMBERS values and prints each duration. `train` exchanges weights every
STEPS steps and prints each step's start, its duration and the exchange count.
"""

import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from benchmarks.other_systems.cable import INTERFACE
from benchmarks.other_systems.pair import ADDRESSES
from p2ptrain.tasks import digits

TIMEOUT_S = 120.0

STEP_S = 0.01
"""Minimum step time, to imitate a larger model."""

BATCH = 32
LOOK_STEPS = 50
HELD_OUT = 256


def say(*words: object) -> None:
    """Print a line for the parent process."""
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def load_digits() -> tuple[Tensor, Tensor]:
    """Return flattened 8 x 8 digits and their labels."""
    images, classes = digits.data(digits.Config(), "train").tensors
    return images.flatten(1).float() / 16, classes


def gloo(rank: int) -> Callable[[Tensor], object]:
    """Join the process group and return a function that averages a tensor in place."""
    import torch.distributed

    os.environ.update(MASTER_ADDR=ADDRESSES[0], MASTER_PORT="29500", GLOO_SOCKET_IFNAME=INTERFACE)
    say("-")
    torch.distributed.init_process_group("gloo", rank=rank, world_size=2)

    def average(numbers: Tensor) -> None:
        torch.distributed.all_reduce(numbers)
        numbers /= 2

    return average


def dht(rank: int, first: str) -> object:
    """Join the hivemind DHT."""
    import hivemind

    others = [first] if rank else []
    found = hivemind.DHT(initial_peers=others, host_maddrs=[f"/ip4/{ADDRESSES[rank]}/tcp/0"], start=True)
    say(found.get_visible_maddrs()[0])
    return found


def average(system: str, rank: int, first: str, numbers: int, _: int) -> None:
    """Average repeatedly until killed."""
    weights = torch.randn(numbers)
    if system == "gloo":
        mean = gloo(rank)
    else:
        from hivemind.averaging import DecentralizedAverager

        averager = DecentralizedAverager(
            [weights], dht(rank, first), prefix="beside", target_group_size=2, start=True
        )

        def mean(_: Tensor) -> None:
            assert averager.step(timeout=TIMEOUT_S) is not None, "no group was found"

    sys.stdin.readline()
    while True:
        began = time.perf_counter()
        mean(weights)
        say(time.perf_counter() - began)


class Cooperation(NamedTuple):
    """`step` applies the gradient and exchanges if due. `exchanges` returns the count so far."""

    step: Callable[[], object]
    exchanges: Callable[[], int]


@contextmanager
def cooperation(system: str, rank: int, first: str, net: nn.Module, steps: int) -> Iterator[Cooperation]:
    """Connect to the other member, to exchange weights every `steps` steps."""
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
    if system == "nobody":
        say("-")
        yield Cooperation(optimizer.step, lambda: 0)
    elif system == "p2ptrain":
        import p2ptrain

        held_out = tuple(part[:HELD_OUT] for part in load_digits())
        founding = {"swarm": "beside", "strategy_config": {"exchange_steps": steps}}
        options = {"invite": first} if rank else founding
        with (
            tempfile.TemporaryDirectory(prefix="p2ptrain-beside-") as home,
            p2ptrain.attach(net, held_out=held_out, optimizer=optimizer, home=home, **options) as swarm,
        ):
            say("-" if rank else swarm.invite())
            swarm.wait_for(1)
            yield Cooperation(
                lambda: (optimizer.step(), swarm.step(BATCH)),
                lambda: swarm.status().notes.get("averaged", 0),
            )
    elif system == "hivemind":  # as in its quick start, but for the size of an epoch
        import hivemind

        wrapped = hivemind.Optimizer(
            dht=dht(rank, first),
            run_id="beside",
            batch_size_per_step=BATCH,
            target_batch_size=2 * steps * BATCH,
            optimizer=optimizer,
            use_local_updates=True,
            matchmaking_time=3.0,
            averaging_timeout=10.0,
        )
        yield Cooperation(wrapped.step, lambda: wrapped.local_epoch)
    else:
        mean, taken, done = gloo(rank), count(1), list[int]()

        def step() -> None:
            optimizer.step()
            if (number := next(taken)) % steps == 0:
                with torch.no_grad():
                    weights = parameters_to_vector(net.parameters())  # one call, to save round trips
                    mean(weights)
                    vector_to_parameters(weights, net.parameters())
                done.append(number)

        yield Cooperation(step, lambda: len(done))


def train(system: str, rank: int, first: str, numbers: int, steps: int) -> None:
    """Train a model of about `numbers` parameters until killed."""
    torch.set_num_threads(1)  # both computers are on this one: more threads would wait for each other
    width = int(numbers**0.5)
    net = nn.Sequential(
        nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)
    )
    images, classes = (part[HELD_OUT:] for part in load_digits())
    exchanges = 0
    with cooperation(system, rank, first, net, steps) as together:
        sys.stdin.readline()
        for number in count(1):
            began = time.time()  # noqa: TID251
            batch = torch.randint(len(images), (BATCH,))
            loss = nn.functional.cross_entropy(net(images[batch]), classes[batch])
            net.zero_grad()
            loss.backward()
            together.step()
            took = time.time() - began  # noqa: TID251
            time.sleep(max(0.0, STEP_S - took))
            if number % LOOK_STEPS == 0:
                exchanges = together.exchanges()
            say(began, max(took, STEP_S), exchanges)


if __name__ == "__main__":
    work, system, rank, first, numbers, steps = sys.argv[1:]
    {"average": average, "train": train}[work](system, int(rank), first, int(numbers), int(steps))
