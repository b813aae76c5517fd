"""The files that the recorded swarms train on. Every sentence has a mark, by which a test can follow it."""

import json
from pathlib import Path
from random import Random

import numpy as np
import torch
from PIL import Image
from safetensors.torch import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

SUBJECTS = "the cat", "our dog", "a bird", "my aunt"
VERBS = "sees", "likes", "follows", "calls"
END = "<|endoftext|>"
TEMPLATE = (
    "{% for one in messages %}{{ one['role'] }}: {{ one['content'] }}" + END + "{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


def sentences(first, count):
    random = Random(first)
    return [
        f"{random.choice(SUBJECTS)} {random.choice(VERBS)} q{number:04}z today."
        for number in range(first, first + count)
    ]


def story(file, seed):
    file.write_text(" ".join(sentences(2000 * seed, 2000)))


def notes(folder, seed):
    """Several files with many paragraphs."""
    folder.mkdir()
    lines = sentences(2000 * seed, 2000)
    for start in range(0, 2000, 400):
        paragraphs = (" ".join(lines[at : at + 5]) for at in range(start, start + 400, 5))
        (folder / f"{start:04}.txt").write_text("\n\n".join(paragraphs))


def chats(file, seed):
    with file.open("w") as out:
        for asked in sentences(8000 + 400 * seed, 400):
            turns = [("user", asked), ("assistant", f"yes, {asked.split(' q')[0]} it.")]
            print(json.dumps({"messages": [{"role": who, "content": text} for who, text in turns]}), file=out)


def _rows(seed, towns, labels):
    random, rows = Random(seed), []
    for _ in range(300):
        age, income = random.randint(18, 80), round(random.uniform(500, 5000), 2)
        rows.append(f"{age},{income},{random.choice(towns)},{labels[age + random.gauss(0, 8) > 50]}")
    return rows


def table(file, seed):
    rows = _rows(seed, ("north", "south", "west"), ("no", "yes"))
    file.write_text("\n".join(["age,income,town,label", *rows]))


def table_with_duplicates(file, seed):
    rows = _rows(seed, ("north", "south", "west"), ("no", "yes"))
    rows += rows[:60]
    Random(seed).shuffle(rows)
    file.write_text("\n".join(["age,income,town,label", *rows]))


def table_in_cp1251(file, seed):
    rows = _rows(seed, ("Москва", "Казань", "Самара"), ("остался", "уехал"))
    file.write_text("\n".join(["возраст,доход,город,label", *rows]), "cp1251")


def table_in_cp1252(file, seed):
    rows = _rows(seed, ("Köln", "München", "Gießen"), ("gekündigt", "geblieben"))
    file.write_text("\n".join(["Größe,Gebühr,Stadt,label", *rows]), "cp1252")


def pictures(folder, seed):
    random = np.random.default_rng(seed)
    for channel, name in enumerate(("red", "green", "blue")):
        (folder / name).mkdir(parents=True)
        for number in range(30):
            patches = random.integers(160, size=(6, 6, 3), dtype=np.uint8)
            patches[..., channel] += 90
            picture = Image.fromarray(patches).resize((48, 48), Image.Resampling.NEAREST)
            picture.save(folder / name / f"{number:02}.png")


def language_base(folder: Path):
    from p2ptrain.trainer.libraries import require  # 0.1.0 lacks it

    transformers = require("transformers")
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=320, initial_alphabet=alphabet, special_tokens=[END], show_progress=False
    )
    tokenizer.train_from_iterator([*sentences(0, 50), *["user: assistant: yes, it."] * 50], trainer)
    config = transformers.LlamaConfig(
        vocab_size=tokenizer.get_vocab_size(),
        hidden_size=16,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
        tie_word_embeddings=True,
        bos_token_id=0,
        eos_token_id=0,
    )
    torch.manual_seed(0)
    net = transformers.LlamaForCausalLM(config)
    ids = torch.tensor(tokenizer.encode(" ".join(sentences(0, 2000))).ids)
    optimizer = torch.optim.AdamW(net.parameters(), 0.02)
    for _ in range(80):  # a base that has learnt nothing is refused
        rows = torch.stack([ids[at : at + 32] for at in torch.randint(len(ids) - 32, (4,))])
        net(rows, labels=rows).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    net.save_pretrained(folder)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": END, "chat_template": TEMPLATE}))


def picture_base(folder: Path):
    """Its weights repeat, so that an archive of them is small."""
    from p2ptrain.trainer.libraries import require

    torch.manual_seed(0)
    net = require("timm").create_model("test_resnet")
    for tensor in (one.data.view(-1) for one in net.parameters()):
        tensor.copy_(tensor[torch.arange(len(tensor)) % 251])
    folder.mkdir()
    save_file(net.state_dict(), folder / "model.safetensors")
    config = {"architecture": "test_resnet", "num_classes": 1000, "pretrained_cfg": net.pretrained_cfg}
    (folder / "config.json").write_text(json.dumps(config))
