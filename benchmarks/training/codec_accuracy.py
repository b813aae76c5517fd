"""Measure the accuracy and traffic of codecs with error feedback.

python -m benchmarks.training.codec_accuracy

Each peer trains on its part and publishes its delta from the shared weights, which move by the mean delta.
The codec's residual either stays in the local weights (`own`) or is kept separately and added, decayed, to
the next delta (`beside`, as in SparseLoCo). Only the effects available to strategies are used.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from statistics import mean

import torch

from benchmarks.store import store
from lab.trainer.codec_accuracy import Plan, Result, train
from p2ptrain.trainer.weights.codecs import CODECS


def report(plan: Plan, codecs: Sequence[str], seeds: Sequence[int]) -> list[Result]:
    """Train with each codec and seed."""
    sys.stdout.write(f"{plan}\n")
    results: list[Result] = []
    for codec in codecs:
        same = [train(plan, codec, seed) for seed in seeds]
        results += same
        accuracy = mean(result.accuracy for result in same)
        first = [result for result in results if result.codec == codecs[0]]
        behind = accuracy - mean(result.accuracy for result in first)
        fewer = first[0].sent_bytes / same[0].sent_bytes
        each = [result.accuracy for result in same]
        store({"codec": codec, "accuracies": each, "above_the_first": behind, "times_fewer_bytes": fewer})
    return results


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.training.codec_accuracy", description=__doc__)
    parser.add_argument("--task", default="fashion")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--codecs", nargs="+", choices=list(CODECS), default=["f32", "topk"])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--steps", type=int, default=1500, help="steps per peer")
    parser.add_argument("--local-steps", type=int, default=2, help="between two exchanges")
    parser.add_argument("--skew", type=float, default=0.0, help="Dirichlet; 0: parts are alike")
    parser.add_argument("--feedback", choices=["own", "beside"], default="own")
    parser.add_argument("--decay", type=float, default=0.95, help="decay of the residual for `beside`")
    parser.add_argument("--set", nargs="+", default=[], metavar="NAME=NUMBER", help="settings of the task")
    parser.add_argument("--json", metavar="FILE")
    args = parser.parse_args()
    torch.set_num_threads(1)
    pairs = (setting.partition("=") for setting in args.set)
    settings = tuple((name, json.loads(value)) for name, _, value in pairs)
    plan = Plan(
        args.task,
        args.peers,
        args.steps,
        args.local_steps,
        args.skew,
        args.feedback,
        args.decay,
        settings,
    )
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    results = report(plan, args.codecs, seeds)
    if args.json:
        with open(args.json, "w", encoding="utf-8") as file:
            json.dump({"plan": asdict(plan), "results": [asdict(one) for one in results]}, file, indent=2)
    return 0


if __name__ == "__main__":
    sys.exit(main())
