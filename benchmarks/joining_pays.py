"""Draw the README's picture from results of `p2ptrain bench together --like`, with a line per strategy.

python benchmarks/joining_pays.py docs/pictures/joining-pays.svg RESULT.json...

The files may hold different swarm sizes and seeds, so that several cores can share the work.
"""

import argparse
import json
from collections import defaultdict
from pathlib import Path
from statistics import median

from p2ptrain.cli.bench import SPEEDUP_AXIS
from p2ptrain.cli.bench.scale import title
from p2ptrain.cli.plots import draw_scaling


def draw(out: Path, files: list[Path]) -> None:
    speedups, titles = defaultdict(lambda: defaultdict(list)), set()
    for file in files:
        results = json.loads(file.read_text(encoding="utf-8"))
        scenario = results["scenario"]
        titles.add(title(scenario["manifest"]["task"], scenario["like"], scenario["faults"]["upload"]))
        for row in results["rows"]:
            speedups[scenario["manifest"]["strategy"]][row["peers"]] += [one or 0 for one in row["speedups"]]
    if len(titles) > 1:
        raise SystemExit(f"the results do not belong together: {'; '.join(sorted(titles))}")
    peers = sorted({1}.union(*speedups.values()))
    lines = {"ideal": peers}
    for strategy, by_size in speedups.items():
        lines[strategy] = [median(by_size.get(count) or [1 if count == 1 else 0]) for count in peers]
    draw_scaling(out, titles.pop(), SPEEDUP_AXIS, peers, lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("out", type=Path, help="the picture to write")
    parser.add_argument("results", type=Path, nargs="+", help="files written by --json")
    arguments = parser.parse_args()
    draw(arguments.out, arguments.results)
