"""The tables that `bench` prints."""

from statistics import median
from typing import TYPE_CHECKING

from p2ptrain.bench.throughput import ImageThroughput
from p2ptrain.display.formatting import human_bytes, number, percent, table

if TYPE_CHECKING:
    from p2ptrain.sim.speedup import SpeedupResults


def speedup_table(figures: SpeedupResults) -> str:
    def times(factor: float | None) -> str:
        return "—" if factor is None else f"{factor:.2f}"

    rows = [["PEERS", "TIME", "SPEEDUP", "BY SEED", "STATUS SHOWS", "TRAINING", "SENT", "SYNCHRONOUS"]]
    for row in figures.rows:
        runs = [run for run in row.runs if run is not None]
        busy = percent(median(run.busy for run in runs)) if runs else "—"
        sent = human_bytes(median(run.sent_bytes for run in runs)) if runs else "—"
        took = "not reached" if row.seconds is None else f"{row.seconds:.1f} s"
        speeds = [times(row.speedup), " ".join(map(times, row.speedups)), times(row.shown)]
        rows.append([str(row.peers), took, *speeds, busy, sent, times(row.synchronous)])
    if not any(row.synchronous for row in figures.rows):
        rows = [row[:-1] for row in rows]
    return (
        f"virtual time to a test loss of {number(median(figures.target_losses))}; baseline learning rate "
        f"{figures.best_rate:g}, the best of {', '.join(f'{rate:g}' for rate in figures.rates)}\n"
        + table(rows, right="r" * len(rows[0]))
    )


def throughput_table(figures: ImageThroughput) -> str:
    columns = zip(figures.peers, *figures.images_per_s.values(), strict=True)
    rows = [[str(count), *(f"{rate:.1f}" for rate in rates)] for count, *rates in columns]
    return (
        f"images per second for {figures.model}: {figures.step_s:.3g} s per batch of {figures.batch_size}, "
        f"{human_bytes(figures.weights_bytes)} exchanged after each step over modelled links\n"
        + table([["PEERS", *map(str.upper, figures.images_per_s)], *rows], right="rrrrr")
    )
