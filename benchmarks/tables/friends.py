"""The tables about members with different data."""

from statistics import fmean
from typing import Any

from benchmarks.tables.rows import Rows, listed, mean_and_span, table
from lab.results import latest, stored

WAYS = {
    "alone": "alone: the best of the four models",
    "gossip": "`gossip`, always online",
    "turns": "`diloco`, members that never meet",
    "evenings": "`diloco`, evenings",
    "pooled": "the same, each with all four texts",
}

PICTURE_WAYS = {
    "together": "p2ptrain: solved head, all online",
    "turns": "p2ptrain: solved head, never online together",
    "tuned 100": "p2ptrain: solved head, then 100 steps of fine-tuning each",
    "trained 200": "p2ptrain: trained head, 200 steps each",
    "scratch 400": "p2ptrain: no pretrained model, 400 steps each",
    "scratch 400, solved": "experiment: the row above, with its head solved afterwards",
    "logistic": "baseline: logistic regression on everybody's pictures",
    "flower": "baseline: Flower's FedAvg",
    "flower adjusted": "baseline: Flower's FedAvg, adjusted",
}

CLASS_WAYS = {
    "federated": "`federated`",
    "gossip": "`gossip`",
    "flower": "Flower's FedAvg",
    "pooled": "`gossip`",
}

DATA_SETS = {"mnist": "MNIST", "cifar10": "CIFAR-10"}


def _class_runs(**wanted: object) -> list[dict[str, Any]]:
    """Return the newest run of each seed. By default nobody lies, and no setting is changed."""
    wanted = {"liars": 0, "set": ""} | wanted
    runs = (one for one in stored("simulated.own_data") if wanted.items() <= one.items())
    return list({one["seed"]: one for one in runs}.values())


def _accuracy(runs: list[dict[str, Any]]) -> str:
    return mean_and_span((100 * one["accuracy"] for one in runs), 1)


def _sent(runs: list[dict[str, Any]]) -> str:
    return f"{fmean(one['bytes'] for one in runs) / 1e6:.1f} MB"


@table
def different_classes() -> Rows:
    yield "data", "skew", "method", "test accuracy, %", "traffic per member", "runs"
    uneven = [(way, skew) for skew in (0.1, 0.5) for way in CLASS_WAYS if way != "pooled"]
    for task, title in DATA_SETS.items():
        for way, skew in (*uneven, ("pooled", None)):
            if runs := _class_runs(task=task, way=way, **({"skew": skew} if skew else {})):
                yield title, skew or "even parts", CLASS_WAYS[way], _accuracy(runs), _sent(runs), len(runs)


@table
def flower_rates() -> Rows:
    yield "Flower's learning rate", "test accuracy, %", "runs"
    for rate in (0.03, 0.05, 0.06, 0.15, 0.3):
        is_default = rate == 0.05
        runs = _class_runs(task="mnist", way="flower", skew=0.1, set="" if is_default else f"lr={rate}")
        yield f"{rate}{', the default' if is_default else ''}", _accuracy(runs), len(runs)


@table
def liar_among_classes() -> Rows:
    yield "strategy", "liars", "test accuracy, %", "traffic per member", "honest members blamed", "runs"
    for way in ("federated", "gossip"):
        for liars in (0, 1):
            runs = _class_runs(task="mnist", way=way, skew=0.1, liars=liars)
            blamed = sum(one["honest_charged"] for one in runs)
            yield CLASS_WAYS[way], liars, _accuracy(runs), _sent(runs), blamed, len(runs)


def _friends_pictures(data: str) -> Rows:
    yield "method", "pixels", "accuracy, %", "on the rare class, %", "CPU time", "sent", "runs"
    groups: dict[tuple[int, str], dict[int, Any]] = {}
    for one in stored("pictures"):
        if one["way"] in PICTURE_WAYS and one["data"] == data:
            groups.setdefault((one["size"], one["way"]), {})[one["seed"]] = one
    for size, way in sorted(groups, key=lambda key: (key[0], list(PICTURE_WAYS).index(key[1]))):
        runs = groups[size, way].values()
        right, rare = mean_and_span((one["right"] for one in runs), 1), fmean(one["rare"] for one in runs)
        seconds, sent = fmean(one["cpu_s"] for one in runs), fmean(max(one["bytes"]) for one in runs)
        # The experiment's row repeats the costs of the training before it.
        costs = (
            ["not measured"] * 2 if way.endswith(", solved") else [f"{seconds:.0f} s", f"{sent / 1e6:.2f} MB"]
        )
        yield PICTURE_WAYS[way], size, right, f"{rare:.0f}", *costs, len(runs)


@table
def friends_cifar() -> Rows:
    return _friends_pictures("cifar10")


@table
def friends_fashion() -> Rows:
    return _friends_pictures("fashion")


PHOTO_MODELS = {
    "timm/vit_small_patch14_dinov2.lvd142m": "DINOv2",
    "timm/mobilenetv3_large_100.ra_in1k": "MobileNetV3",
}


def _real_photos(*keys: str) -> Rows:
    for one in {(one["model"], one["data"]): one for one in stored("pictures.photos")}.values():
        figures = (
            mean_and_span((deal[key] for deal in one["deals"]), 1)
            if key == "right"
            else f"{fmean(deal[key] for deal in one['deals']):.1f}"
            for key in keys
        )
        yield one["data"], PHOTO_MODELS[one["model"]], *figures, f"{one['photo_s']:.3f} s"


@table
def real_photos() -> Rows:
    yield (
        "photos",
        "model",
        "right, %",
        "`try` claims",
        "logistic regression: right",
        "it claims",
        "one photo",
    )
    yield from _real_photos("right", "claimed", "logistic", "logistic_claimed")


@table
def real_photos_in_use() -> Rows:
    refused = '"none of these" for flowers, %', "for photos of the classes"
    yield "photos", "model", *refused, "sorted into a class", "right among those"
    yield from (row[:-1] for row in _real_photos("strangers_refused", "refused", "sorted", "sorted_right"))


@table
def many_pictures() -> Rows:
    memories = "memory as reading begins", "memory as reading ends", "peak memory"
    yield "pictures", "classes", "model", "time", *memories, "size of the summary"
    for one in latest("pictures", "large"):
        memory = (f"{one[f'memory_{when}'] / 1e6:.0f} MB" for when in ("first", "last", "most"))
        costs = f"{one['seconds']} s", *memory, f"{one['summary_bytes'] / 1e6:.2f} MB"
        yield f"{one['pictures']:,}", f"{one['classes']:,}", one["model"], *costs


@table
def different_texts() -> Rows:
    yield "training", "mean loss", "on each text", "models at the end"
    runs = {one["way"]: one for one in latest("days.own_texts", by="way")}
    for way, name in WAYS.items():
        yield name, f"{runs[way]['loss']:.2f}", listed(runs[way]["losses"]), runs[way]["models"]
    yield "alone: each model on its own text", "", listed(runs["alone"]["on_own_text"]), ""


@table
def details() -> Rows:
    yield "made-up details", "tried", "replaced"
    for one in latest("training.details")[-1]["details"]:
        yield one["kind"], f"{one['count']:,}", f"{100 * one['replaced'] / one['count']:.1f} %"


@table
def false_hits() -> Rows:
    yield "text", "speed", "hits"
    for one in latest("training.details")[-1]["texts"]:
        yield one["text"], f"{one['mb_s']:.0f} MB/s", one["hits"]


@table
def replacing() -> Rows:
    yield "text", "size", "hits", "bits per byte without replacing", "bits per byte with replacing"
    for one in latest("daemons.replacing")[-1]["texts"]:
        scores = (f"{one[name]:.3f}" if one["hits"] else "not trained" for name in ("as_it_is", "replaced"))
        yield one["text"], f"{one['megabytes']:.1f} MB", one["hits"], *scores
