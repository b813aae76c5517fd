"""The table about networks of images from scratch."""

from benchmarks.tables.rows import Rows, table
from lab.results import stored

TASKS = {
    ("cifar10", "cifar10"): "`cifar10`",
    ("pictures", "cifar10"): "`pictures` from CIFAR-10",
    ("pictures", "fashion"): "`pictures` from Fashion-MNIST",
}


@table
def image_recipes() -> Rows:
    yield "task", "members", "passes", "recipe", "seed", "test accuracy, %", "CPU time"
    names = "task", "data", "members", "classes", "set", "passes", "seed", "recipe"
    runs = {tuple(one[name] for name in names): one for one in stored("simulated.images")}
    for _, one in sorted(runs.items()):
        members = f"{one['members']}, {one['classes']} classes" if one["members"] > 1 else 1
        passes = str(one["passes"] or "until it stops") + (f", with `{one['set']}`" if one["set"] else "")
        figures = f"{100 * one['accuracy']:.1f}", f"{one['cpu_s']:.0f} s"
        yield TASKS[one["task"], one["data"]], members, passes, one["recipe"], one["seed"], *figures
