"""Training scripts as people write them, one for each framework, with the options that they switch on.

Each takes an option, its output folder and a `Member`, and returns the weights that it saved and its metrics.
"""

import copy
import random
import time
from contextlib import nullcontext
from dataclasses import dataclass, field
from itertools import chain, islice, repeat

import torch
from safetensors.torch import load_file, save_model
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset

import p2ptrain
from lab.tasks.language_models import tokenizer
from p2ptrain.trainer.libraries import require

STEPS, BATCH = 24, 4
ROWS = (torch.randint(32, (144, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(8)) % 32 + 11
HELD, TRAIN = ROWS[:16], ROWS[16:]


@dataclass
class Member:
    """`joins` has the arguments for p2ptrain; None runs the script without it."""

    joins: dict | None = None
    pause_s: float = 0.0
    partners: int = 0
    power_returns: object = None
    """A barrier. Without it the fast member may finish while the slow one is down."""
    agreed: bool = False
    disagreement: str = ""
    batches: list = field(default_factory=list)

    def callbacks(self, module):
        return [module.Swarm(**self.joins, wait_for=self.partners)] if self.joins else []

    def on_batch(self, rows):
        self.batches.append(rows[:, 0].tolist())
        time.sleep(self.pause_s)

    def on_end(self, swarms):
        for one in swarms:
            self.agreed, self.disagreement = one.agreed, one.disagreement


class PowerCutError(Exception):
    pass


class Stream(IterableDataset):
    def __iter__(self):
        return iter(TRAIN)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Embedding(43, 15), nn.BatchNorm1d(15), nn.Linear(15, 43)

    def forward(self, rows):
        hidden = nn.functional.dropout(self.norm(self.first(rows[:, :-1].flatten())), 0.1, self.training)
        return cross_entropy(self.last(hidden).float(), rows[:, 1:].flatten())


def built(option):
    torch.manual_seed(0)
    random.seed(0)
    net = Net().to(torch.bfloat16 if option == "bf16 weights" else torch.float32)
    net.first.requires_grad_(option != "unfreezing")
    return net, DataLoader(Stream(), BATCH) if option == "streaming" else DataLoader(
        TRAIN, BATCH, shuffle=True
    )


def resumable(script):
    def run(option, out, member):
        if option != "resuming":
            return script(option, out, member)
        try:
            script("power cut", out, member)
        except PowerCutError:
            member.power_returns and member.power_returns.wait(70)
            return script(option, out, member)
        raise AssertionError

    return run


def loop(option, out, member, accelerator=None):
    net, loader = built(option)
    model, optimizer, first = net, torch.optim.AdamW(net.parameters(), 0.03), 0
    if option == "resuming":
        weights, state, first = torch.load(out / "state.pt", weights_only=True)  # noqa: TID251 - our own
        net.load_state_dict(weights), optimizer.load_state_dict(state)
    if accelerator:
        model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    elif option == "two ranks":
        torch.distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(net)
        loader = DataLoader(TRAIN, BATCH, sampler=torch.utils.data.DistributedSampler(TRAIN))
    model = torch.compile(model, backend="eager") if option == "compile" else model

    def evaluate(net):
        return torch.stack([net(rows) for rows in random.sample(HELD.split(4), 4)])

    given = {"steps": STEPS, "step": first, "evaluate": evaluate, "optimizer": optimizer}
    with p2ptrain.attach(model, **given, **member.joins) if member.joins else nullcontext() as swarm:
        if swarm:
            swarm.wait_for(member.partners)
            swarm.shard(loader)
        batches, losses, kept = chain.from_iterable(repeat(loader)), [], copy.deepcopy(net.state_dict())
        for step in range(first + 1, 1 + (10 if option == "early stopping" else STEPS)):
            for rows in islice(batches, 1 + (option == "accumulation")):
                member.on_batch(rows)
                with torch.autocast("cpu", enabled=option == "mixed precision" and not accelerator):
                    (loss := model(rows) * random.gauss(1, 0.1)).backward()
            optimizer.step(), optimizer.zero_grad(), losses.append(loss.item())
            swarm and swarm.step(BATCH)
            net.first.requires_grad_(option != "unfreezing" or step > 8)
            for name, one in net.named_parameters():
                kept[name].lerp_(one.data, 0.2 if option == "EMA" else float(step == 16))
            if step == 8:
                torch.save((net.state_dict(), optimizer.state_dict(), step), out / "state.pt")
            if (option, step) == ("power cut", 12):
                raise PowerCutError
        if option in ("EMA", "best model"):
            net.load_state_dict(kept)
        if swarm:
            member.agreed, member.disagreement = swarm.finish(), swarm.disagreement
        if accelerator and option not in ("two ranks", "compile"):
            accelerator.save_model(model, out)
        elif option != "two ranks":
            save_model(net, out / "model.safetensors")
    return net.state_dict() if option == "two ranks" else load_file(out / "model.safetensors"), losses


def accelerate(option, out, member):
    precision = "bf16" if option == "mixed precision" else "no"
    return loop(option, out, member, require("accelerate").Accelerator(cpu=True, mixed_precision=precision))


TRAINER_OPTIONS = {
    "accumulation": {"gradient_accumulation_steps": 2},
    "best model": {"load_best_model_at_end": True, "greater_is_better": True},  # so not the last one
    "early stopping": {"metric_for_best_model": "loss"},
    "mixed precision": {"bf16": True},
    "compile": {"torch_compile_backend": "eager"},
    "streaming": {"accelerator_config": {"dispatch_batches": False}},
    "usual": {"train_sampling_strategy": "group_by_length"},
}


def trainer(option, out, member, is_trl=False):
    transformers, datasets = require("transformers"), require("datasets")
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=43, n_embd=16, n_layer=1, n_head=2, bos_token_id=1, eos_token_id=2
    )
    net = transformers.GPT2LMHeadModel(config).to(
        torch.bfloat16 if option == "bf16 weights" else torch.float32
    )
    average = [one.data.clone() for one in net.parameters()]
    optimizer = torch.optim.AdamW(net.parameters(), 0.02)
    net.transformer.h.requires_grad_(option != "unfreezing")

    class Own(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            net.transformer.h.requires_grad_(option != "unfreezing" or state.global_step > 8)
            torch._foreach_lerp_(average, [one.data for one in net.parameters()], 0.2)
            if (option, state.global_step) == ("power cut", 12):
                swarms and swarms[0].attached.close()
                raise PowerCutError

        def on_train_end(self, *_, **__):
            if option == "EMA":
                torch._foreach_copy_([one.data for one in net.parameters()], average)

    class Watched(require("trl").SFTTrainer if is_trl else transformers.Trainer):
        def training_step(self, model, inputs, *rest):
            member.on_batch(inputs["input_ids"])
            return super().training_step(model, inputs, *rest)

    train, held = (datasets.Dataset.from_dict({"input_ids": one, "labels": one}) for one in (TRAIN, HELD))
    given = {"max_steps": STEPS, "per_device_train_batch_size": BATCH, "use_cpu": True, "bf16": False}
    given |= {"eval_strategy": "steps", "logging_steps": 8, "save_steps": 8, "disable_tqdm": True}
    given |= TRAINER_OPTIONS.get(option, {}) | ({"loss_type": "nll"} if is_trl else {})
    args = (require("trl").SFTConfig if is_trl else transformers.TrainingArguments)(str(out), **given)
    swarms, stoppers = member.callbacks(p2ptrain.hf), [transformers.EarlyStoppingCallback(1, 99)]
    run = Watched(
        net,
        args,
        train_dataset=train.to_iterable_dataset() if option == "streaming" else train,
        eval_dataset=held,
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=tokenizer("gpt2"), eos_token="</s>", pad_token="<unk>"
        ),
        optimizers=(optimizer, None),
        callbacks=[*swarms, Own(), *stoppers * (option == "early stopping")],
    )
    run.train(resume_from_checkpoint=option == "resuming")
    run.save_model(), member.on_end(swarms)
    logged = [pair for one in run.state.log_history for pair in one.items()]
    metrics = [(name, value) for name, value in logged if not name.endswith(("runtime", "per_second"))]
    return net.state_dict() if option == "two ranks" else load_file(out / "model.safetensors"), metrics


def lightning(option, out, member):
    library, (net, loader), metrics = require("lightning.pytorch"), built(option), []

    class Module(library.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.loss = net, require("torchmetrics").MeanMetric()
            self.automatic_optimization = option != "two optimisers"
            self.run = torch.compile(net.forward, backend="eager") if option == "compile" else net.forward

        def training_step(self, rows, _):
            member.on_batch(rows)
            net.first.requires_grad_(option != "unfreezing" or self.global_step > 8)
            if (option, self.global_step) == ("power cut", 12):
                raise PowerCutError
            if self.automatic_optimization:
                return self.run(rows)
            for one in self.optimizers():
                one.zero_grad(), self.manual_backward(net(rows)), one.step()

        def validation_step(self, rows, _):
            self.loss(net(rows))
            self.log("val_loss", self.loss)

        def configure_callbacks(self):
            """The module's own hooks also run for the swarm's validations."""

            def note(trainer, _):
                metrics.append(float(trainer.callback_metrics["val_loss"]))

            return require("lightning.pytorch.callbacks").LambdaCallback(on_validation_end=note)

        def configure_optimizers(self):
            parts = [net] if self.automatic_optimization else [net.first, net.last]
            return [torch.optim.AdamW(one.parameters(), 0.03) for one in parts]

    kinds, swarms = library.callbacks, member.callbacks(p2ptrain.lightning)
    own = {
        "EMA": [kinds.EMAWeightAveraging(decay=0.8)],
        "early stopping": [kinds.EarlyStopping("val_loss", 99, 1)],
    }
    saver = kinds.ModelCheckpoint(
        out, "{step}", "val_loss" if option == "best model" else None, save_on_train_epoch_end=False
    )
    given = {
        "accumulation": {"accumulate_grad_batches": 2},
        "mixed precision": {"precision": "bf16-mixed"},
        "two ranks": {"strategy": "ddp", "devices": 2},
    }.get(option, {})
    given |= {
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "accelerator": "cpu",
    }
    run = library.Trainer(
        max_steps=STEPS, val_check_interval=8, callbacks=[*swarms, *own.get(option, []), saver], **given
    )
    run.fit(
        Module(), loader, DataLoader(HELD, 4), ckpt_path=out / "step=8.ckpt" if option == "resuming" else None
    )
    run.save_checkpoint(out / "final.ckpt"), member.on_end(swarms)
    for file in [out / "final.ckpt", *[out / "swarm.ckpt"] * len(swarms)] * (option != "two ranks"):
        saved = torch.load(file, weights_only=True)["state_dict"]  # noqa: TID251 - our own
        assert all(one.equal(saved[f"net.{name}"]) for name, one in net.state_dict().items()), file
    return net.state_dict(), metrics


SCRIPTS = {
    "loop": resumable(loop),
    "accelerate": resumable(accelerate),
    "Trainer": resumable(trainer),
    "TRL": resumable(lambda *given: trainer(*given, is_trl=True)),
    "Lightning": resumable(lightning),
}
