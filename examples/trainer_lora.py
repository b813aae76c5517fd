"""LoRA with transformers' Trainer: python trainer_lora.py my.txt

A friend runs it on a text of their own, with the invite in the variable P2PTRAIN_INVITE.
"""

import argparse
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import p2ptrain

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("text", type=Path)
parser.add_argument("--model", default="distilbert/distilgpt2")
parser.add_argument("--steps", type=int, default=500)
parser.add_argument("--context", type=int, default=64)
parser.add_argument("--report-to", default="none")
parser.add_argument("--wait-for", type=int, default=0, help="number of peers to wait for before training")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokenizer.pad_token = tokenizer.eos_token
tokens = tokenizer.encode(args.text.read_text(encoding="utf-8"), verbose=False)
rows = [tokens[at : at + args.context] for at in range(0, len(tokens) - args.context, args.context)]
data = Dataset.from_dict({"input_ids": rows, "labels": rows}).train_test_split(test_size=32, seed=0)

model = get_peft_model(AutoModelForCausalLM.from_pretrained(args.model), LoraConfig(task_type="CAUSAL_LM"))
trainer = Trainer(
    model,
    TrainingArguments(
        "bard",
        max_steps=args.steps,
        learning_rate=2e-3,
        per_device_train_batch_size=4,
        logging_steps=10,
        report_to=args.report_to,
    ),
    train_dataset=data["train"],
    eval_dataset=data["test"],
    processing_class=tokenizer,
    callbacks=[p2ptrain.hf.Swarm("bard", wait_for=args.wait_for)],
)
trainer.train()
print(f"loss {trainer.evaluate()['eval_loss']:.4f}")
