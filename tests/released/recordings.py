"""What is recorded with which release. A name begins with the release's commit."""

from collections.abc import Callable
from dataclasses import dataclass

import samples

ALONE, PAIR = ("founder",), ("founder", "friend")

STORY, NOTES, CHATS = (samples.story, ".txt"), (samples.notes, ""), (samples.chats, ".jsonl")
TABLE, DUPLICATES = (samples.table, ".csv"), (samples.table_with_duplicates, ".csv")
CP1251, CP1252 = (samples.table_in_cp1251, ".csv"), (samples.table_in_cp1252, ".csv")
PICTURES = samples.pictures, ""

LONG = "--steps=1000000"
GPT = f"--task=text --set size=140k --set optimizer=sgd --set lr=1e-7 {LONG}"
"""It has no optimiser's state and changes only the weights' last bits, so that an archive is small."""

TUNE = f"--task=text --set model=base --set context=32 {LONG}"
ANSWER = f"--task=text --set model=base {LONG}"
COMBINE = "--task=text --set model=base --set lora=2 --set combine=true --plan --yes"
PREDICT = f"--task=table --set target=label --set width=8 {LONG}"
SOLVE = "--task=pictures --set model=base --set freeze=true --set size=32"
CLASSIFY = f"{SOLVE} {LONG}"
DILOCO = "--strategy=diloco --strategy-set fragments=4"
DIGITS = f"--task=digits --set width=8 {LONG}"


def has_trained(status):
    return status["node"]["step"] >= 30 and status["node"]["loss"] is not None


def has_finished(status):
    return status["node"]["state"] == "finished" and status["node"]["test_loss"] is not None


def has_overfitted(status):
    return (status["node"]["loss"] or 0) > 6


def has_averaged(status):
    return has_trained(status) and status["notes"].get("averaged", 0) >= 3


def has_shared(status):
    return has_trained(status) and status["notes"].get("shared", 0) >= 10


@dataclass(frozen=True)
class Recording:
    """A swarm, made by the options `create`, and stopped when `until` holds for all who train.

    Without options, `script.py` makes it.
    With `next_stage`, the options of `swarm next`, it goes on to chats.
    """

    create: str
    files: tuple[Callable, str] | None = None
    members: tuple[str, ...] = ALONE
    until: Callable = has_trained
    next_stage: str = ""

    @property
    def task(self):
        return self.create.split()[0].removeprefix("--task=")

    @property
    def base(self):
        if "model=base" not in self.create:
            return None
        return samples.language_base if self.task == "text" else samples.picture_base

    @property
    def trainers(self):
        return [one for one in self.members if one != "server"]


RECORDINGS = {
    # 0.1.0
    "606ba3a-pair": Recording(DIGITS, None, PAIR, has_averaged),
    # 0.2.0 has reader 1. Its smallest GPT is too large to keep here.
    "ce2e060-text": Recording(TUNE, STORY),
    "ce2e060-text-same": Recording(f"{TUNE} --set data=same", NOTES, PAIR, has_averaged),
    "ce2e060-chats": Recording(f"{TUNE} --set lora=2", CHATS),
    "ce2e060-table": Recording(PREDICT, DUPLICATES),
    "ce2e060-table-same": Recording(f"{PREDICT} --set data=same", DUPLICATES, PAIR, has_averaged),
    "ce2e060-table-cp1252": Recording(PREDICT, CP1252),
    "ce2e060-pictures": Recording(CLASSIFY, PICTURES),
    "ce2e060-script": Recording(""),
    # 0.2.1 has reader 2, and the first protocol of `diloco`.
    "880efb69-text": Recording(TUNE, NOTES),
    "880efb69-table-cp1252": Recording(PREDICT, CP1252),
    "880efb69-diloco": Recording(f"{DIGITS} {DILOCO}", None, PAIR, has_shared),
    "880efb69-server": Recording(f"{DIGITS} {DILOCO}", None, (*PAIR, "server"), has_shared),
    # 0.3.0 has reader 3.
    "14b9c057-text": Recording(TUNE, NOTES),
    "14b9c057-gpt": Recording(f"{GPT} --set reader=3 --set edition=2", STORY),
    "14b9c057-diloco": Recording(f"{PREDICT} {DILOCO}", TABLE, PAIR, has_shared),
    "14b9c057-stage": Recording(TUNE, STORY, next_stage="--tokens 1B"),
    # 0.3.1 and 0.4.0 have reader 4.
    "4b1214fa-chats": Recording(f"{ANSWER} --set lora=2", CHATS),
    "d10b9c53-text": Recording(TUNE, NOTES),
    "d10b9c53-table-cp1251": Recording(PREDICT, CP1251),
    "d10b9c53-pictures": Recording(CLASSIFY, PICTURES),
    # 0.5.0 has the ledger, and solves heads.
    "d62ea2a2-table": Recording(PREDICT, DUPLICATES),
    "d62ea2a2-pictures": Recording(SOLVE, PICTURES, ALONE, has_finished),
    # 0.6.0 has reader 1 for `size=140k`, and reader 3 for its next stage, which takes chats as plain text.
    "e70bf9e1-140k": Recording(GPT, NOTES),
    "e70bf9e1-140k-same": Recording(f"{GPT} --set data=same", STORY),
    "e70bf9e1-stage": Recording(GPT, STORY, next_stage="--set lr=1e-7 --tokens 1B"),
    "e70bf9e1-gpt": Recording(f"{GPT} --set reader=4 --set edition=3", STORY),
    "e70bf9e1-adapters": Recording(COMBINE, CHATS, PAIR, has_finished),
    "e70bf9e1-chats": Recording(f"{ANSWER} --set lora=2", CHATS),
    "e70bf9e1-table-cp1251": Recording(PREDICT, CP1251, PAIR, has_averaged),
    "e70bf9e1-pictures": Recording(SOLVE, PICTURES, PAIR, has_finished),
    "e70bf9e1-server": Recording(f"{DIGITS} {DILOCO}", None, (*PAIR, "server"), has_shared),
    "e70bf9e1-digits": Recording("--task=digits --set width=8 --steps=50", until=has_finished),
    "e70bf9e1-shared": Recording(f"{TUNE} --share-data --yes", STORY),
    "e70bf9e1-best": Recording(f"--task=overfitting:task {LONG}", until=has_overfitted),
    "e70bf9e1-script": Recording(""),
    # 0.7.0 is the last without traits in the manifest, and the last with push-sum.
    "d384a5a1-table": Recording(PREDICT, TABLE, PAIR, has_averaged),
    "d384a5a1-pictures": Recording(SOLVE, PICTURES, PAIR, has_finished),
    "d384a5a1-adapters": Recording(COMBINE, CHATS, PAIR, has_finished),
    "d384a5a1-server": Recording(f"{DIGITS} {DILOCO}", None, (*PAIR, "server"), has_shared),
    "d384a5a1-push-sum": Recording(f"{DIGITS} --strategy-set mode=push_sum", None, PAIR),
}
