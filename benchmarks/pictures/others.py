"""What a person would otherwise do with the friends' folders. Settings are chosen on the validation pictures.

Both see the pictures as p2ptrain cuts and splits them. Their seconds leave out the start of Python, and the
search for their settings. Flower's bytes are those that one client sends.
"""

import itertools
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from sklearn.linear_model import LogisticRegression
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks.pictures.folders import CLASSES, FRIENDS, percent_right
from p2ptrain.tasks.pictures import classifier
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.config import side_of
from p2ptrain.tasks.pictures.index import find
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"  # it is read on import

import flwr
import grpc

Examples = tuple[Tensor, Tensor]

STRENGTHS = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0)
RATES, ROUND_STEPS, ROUNDS, BATCH = (0.01, 0.03, 0.1, 0.3), (5, 20), 200, 16


class Features:
    """The pretrained model's features of all the folders."""

    def __init__(self, folder: Path, model: str, size: int) -> None:
        folders.set_user_data(str(folder / "ann"))
        swarm_files.use(folder / "files")
        self._cfg = pictures_task.task.configure({"model": model, "size": size, "classes": ",".join(CLASSES)})
        self._net = pictures_task.model(self._cfg)
        began = time.process_time()
        self.training = [self._of(folder / name, "train") for name in FRIENDS]
        self.seconds = time.process_time() - began
        self.validation = pooled([self._of(folder / name, "validation") for name in FRIENDS])
        self.unseen = self._of(folder / "unseen", "train", "validation", "test")

    def _of(self, folder: Path, *splits: str) -> Examples:
        found = [(file, CLASSES.index(name)) for file, name, split in find(folder) if split in splits]
        images = ImageFolder(found, side_of(self._cfg))
        batches = torch.utils.data.DataLoader(images, 32)
        prepared = (pictures_task.prepare(self._cfg, one, False)[0] for one in batches)
        return torch.cat([classifier.features(self._net, one) for one in prepared]).float(), images.labels

    def merit(self, scores: Tensor) -> float:
        """Return the mean of the classes' accuracies, given the scores of the validation pictures."""
        labels = self.validation[1]
        return float((labels.bincount((scores.argmax(1) == labels).float()) / labels.bincount()).mean())

    def judged(self, scores: Tensor) -> dict[str, float]:
        pairs = zip(self.unseen[1].tolist(), scores.argmax(1).tolist(), strict=True)
        return percent_right([(CLASSES[true], CLASSES[said]) for true, said in pairs])


def pooled(parts: list[Examples]) -> Examples:
    features, labels = map(torch.cat, zip(*parts, strict=True))
    return features, labels


def logistic(found: Features) -> dict[str, Any]:
    """Logistic regression with balanced classes, for which every friend sends all its features."""

    def fitted(strength: float) -> LogisticRegression:
        return LogisticRegression(C=strength, class_weight="balanced", max_iter=1000).fit(
            *pooled(found.training)
        )

    def scores(model: LogisticRegression, examples: Examples) -> Tensor:
        return torch.from_numpy(model.decision_function(examples[0]))

    strength = max(STRENGTHS, key=lambda one: found.merit(scores(fitted(one), found.validation)))
    began = time.process_time()
    model = fitted(strength)
    return found.judged(scores(model, found.unseen)) | {
        "cpu_s": round(found.seconds + time.process_time() - began),
        "bytes": [features.nbytes for features, _ in found.training],
        "chosen": f"C={strength}",
    }


class Client(flwr.client.NumPyClient):
    """Trains the head by SGD. If it `adjusts`, its own classes' frequencies are added to the scores."""

    def __init__(self, examples: Examples, rate: float, steps: int, adjusts: bool) -> None:
        self._examples, self._rate, self._steps = examples, rate, steps
        self._offsets = adjusts * (examples[1].bincount(minlength=len(CLASSES)) + 0.01).log()
        self._generator = torch.Generator().manual_seed(len(examples[1]))
        self.bytes = 0

    def fit(self, parameters: list, config: dict) -> tuple[list, int, dict]:
        weight, bias = (torch.tensor(one, requires_grad=True) for one in parameters)
        features, labels = self._examples
        optimizer = torch.optim.SGD([weight, bias], self._rate)
        for _ in range(self._steps):
            some = torch.randperm(len(labels), generator=self._generator)[:BATCH]
            optimizer.zero_grad()
            cross_entropy(features[some] @ weight.T + bias + self._offsets, labels[some]).backward()
            optimizer.step()
        trained = [weight.detach().numpy(), bias.detach().numpy()]
        self.bytes += sum(map(len, flwr.common.ndarrays_to_parameters(trained).tensors))
        return trained, len(labels), {}

    def serve(self, address: str) -> None:
        with grpc.insecure_channel(address) as channel:
            grpc.channel_ready_future(channel).result(timeout=60)
        flwr.client.start_client(server_address=address, client=self.to_client())


def _zeros(found: Features) -> list:
    return [torch.zeros(len(CLASSES), found.unseen[0].shape[1]).numpy(), torch.zeros(len(CLASSES)).numpy()]


def _scores(head: list, examples: Examples) -> Tensor:
    return examples[0] @ torch.tensor(head[0]).T + torch.tensor(head[1])


def _tried(found: Features, *settings: Any) -> tuple[float, int]:
    """Return the best merit of these settings, and its round. It is Flower's mean, without the sockets."""
    clients, head, merits = [Client(one, *settings) for one in found.training], _zeros(found), []
    for number in range(1, ROUNDS + 1):
        head = flwr.server.strategy.aggregate.aggregate([one.fit(head, {})[:2] for one in clients])
        if number % 10 == 0:
            merits.append((found.merit(_scores(head, found.validation)), number))
    return max(merits)


def flower(found: Features, *, adjusts: bool) -> dict[str, Any]:
    """Flower's own server, FedAvg and gRPC clients, which train the head on features that they have kept."""
    tried = {one: _tried(found, *one, adjusts) for one in itertools.product(RATES, ROUND_STEPS)}
    (rate, steps), (_, rounds) = max(tried.items(), key=lambda one: one[1])
    clients, heads = [Client(one, rate, steps, adjusts) for one in found.training], []
    strategy = flwr.server.strategy.FedAvg(
        fraction_evaluate=0.0,
        min_fit_clients=len(clients),
        min_available_clients=len(clients),
        accept_failures=False,
        initial_parameters=flwr.common.ndarrays_to_parameters(_zeros(found)),
        evaluate_fn=lambda _round, head, _config: heads.append(head),
    )
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    began = time.process_time()
    with ThreadPoolExecutor(len(clients)) as threads:
        served = [threads.submit(client.serve, address) for client in clients]
        config = flwr.server.ServerConfig(num_rounds=rounds)
        flwr.server.start_server(server_address=address, config=config, strategy=strategy)
        for one in served:
            one.result()
    return found.judged(_scores(heads[-1], found.unseen)) | {
        "cpu_s": round(found.seconds + time.process_time() - began),
        "bytes": [one.bytes for one in clients],
        "chosen": f"lr={rate}, {rounds} rounds of {steps} steps",
        "flower": flwr.__version__,
    }
