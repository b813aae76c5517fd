"""Flower's own server, FedAvg and gRPC clients on loopback, with our members' parts, model and optimiser.

Its bytes are those of the serialised weights in both directions, without gRPC's framing.
"""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from threading import Lock
from typing import Any

import torch

from p2ptrain.protocol.effects import Adopt, Train
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.protocol.types import OWN, SNAPSHOT
from p2ptrain.sim.torch_learner import TorchLearner

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"  # it is read on import

import flwr
import grpc
from flwr.common import ndarrays_to_parameters

ONE_AT_A_TIME = Lock()
"""The clients are threads, and share torch's random generator."""


def load(learner: TorchLearner, arrays: list) -> None:
    if refusal := learner.take_over(SNAPSHOT, (), torch.from_numpy(arrays[0].copy())):
        raise RuntimeError(refusal)
    learner.perform(Adopt("round", SNAPSHOT))


class Client(flwr.client.NumPyClient):
    def __init__(self, manifest: Manifest, number: int, round_steps: int) -> None:
        self._learner = TorchLearner(manifest, number)
        ready = self._learner.ready()
        self._examples = ready.epoch_steps * ready.batch
        self._round_steps = round_steps
        self.bytes = 0

    def get_parameters(self, config: dict) -> list:
        return [self._learner.contribution(OWN, ()).numpy()]

    def fit(self, parameters: list, config: dict) -> tuple[list, int, dict]:
        with ONE_AT_A_TIME:
            load(self._learner, parameters)
            self._learner.perform(Train(self._round_steps))
            trained = self.get_parameters({})
        self.bytes += sum(map(len, ndarrays_to_parameters(parameters + trained).tensors))
        return trained, self._examples, {}

    def serve(self, address: str) -> None:
        with grpc.insecure_channel(address) as channel:
            grpc.channel_ready_future(channel).result(timeout=60)
        flwr.client.start_client(server_address=address, client=self.to_client())


def fedavg(manifest: Manifest, round_steps: int) -> dict[str, Any]:
    clients = [Client(manifest, number, round_steps) for number in range(manifest.parts)]
    judge = TorchLearner(manifest, 0)
    strategy = flwr.server.strategy.FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=len(clients),
        min_available_clients=len(clients),
        accept_failures=False,
        initial_parameters=ndarrays_to_parameters(clients[0].get_parameters({})),
        evaluate_fn=lambda _round, arrays, _config: load(judge, arrays),
    )
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    config = flwr.server.ServerConfig(num_rounds=manifest.steps // round_steps)
    with ThreadPoolExecutor(len(clients)) as threads:
        served = [threads.submit(client.serve, address) for client in clients]
        flwr.server.start_server(server_address=address, config=config, strategy=strategy)
        for one in served:
            one.result()
    return {
        "accuracy": round(judge.score()[1], 4),
        "bytes": sum(client.bytes for client in clients) // len(clients),
        "round_steps": round_steps,
        "flower": flwr.__version__,
    }
