"""What the friends could do without p2ptrain: TRL on their pooled files, or alone and then peft's merges."""

from pathlib import Path
from typing import Any

from benchmarks.chats.files import Friend, Pair
from benchmarks.chats.judging import BASE, general_right, judged, load, percent_right
from lab.tasks.language_models import talk
from p2ptrain.trainer.libraries import require

PASSES, BATCH, RATE, RANK = 5, 4, 1e-3, 8

MERGES = (("cat", 1.0), ("cat", 0.85), ("cat", 0.7), ("cat", 0.5), ("linear", 0.5), ("ties", 1.0))


def _tuned(pairs: list[Pair], folder: Path) -> Any:
    trl, peft = require("trl"), require("peft")
    rows = [{"prompt": talk(*one)[:1], "completion": talk(*one)[1:]} for one in pairs]
    recipe = {"num_train_epochs": PASSES, "per_device_train_batch_size": BATCH, "learning_rate": RATE}
    plain = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "save_strategy": "no"}
    settings = trl.SFTConfig(
        str(folder), warmup_steps=10, logging_strategy="no", disable_tqdm=True, **recipe, **plain
    )
    lora = peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear", task_type="CAUSAL_LM")
    data = require("datasets").Dataset.from_list(rows)
    trainer = trl.SFTTrainer(load(BASE), settings, train_dataset=data, peft_config=lora)
    trainer.train()
    return trainer.model


def pooled(folder: Path, friends: list[Friend]) -> dict[str, Any]:
    return judged(_tuned([pair for one in friends for pair in one.trained], folder), friends)


def merged(folder: Path, friends: list[Friend]) -> dict[str, Any]:
    """The best merge is chosen by the very questions that judge it, which favours it."""
    names = [f"friend{at}" for at in range(len(friends))]
    for name, friend in zip(names, friends, strict=True):
        net = _tuned(friend.trained, folder)
        net.save_pretrained(folder / name)
    for name in names:
        net.load_adapter(folder / name, name)
    tried = {}
    for at, (kind, weight) in enumerate(MERGES):
        net.add_weighted_adapter(names, [weight] * len(names), f"merge{at}", kind, density=0.5)
        net.set_adapter(f"merge{at}")
        tried[f"{kind} {weight:g}"] = [percent_right(net, one) for one in friends]
    best = max(tried, key=lambda name: sum(tried[name]))
    net.set_adapter(f"merge{list(tried).index(best)}")
    return {"right": tried[best], "general": general_right(net), "merge": best, "tried": tried}
