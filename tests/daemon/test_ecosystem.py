"""Integration with transformers, peft, datasets, timm and Lightning, on tiny generated models."""

import gc
import multiprocessing
import os
import re
import runpy
import sys
from pathlib import Path
from secrets import token_hex
from types import SimpleNamespace

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from lab.daemon.helpers import MARK, until
from lab.own_files import own_cache, tokenizer_of_story, write_pictures, write_resnet, write_story  # noqa: F401
from p2ptrain import attach
from p2ptrain.daemon.training.trainer import trainer_setup
from p2ptrain.data.records.plain import END_TOKEN
from p2ptrain.home.config import Config
from p2ptrain.models.gpt import SIZES
from p2ptrain.protocol import effects
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.engine import Engine
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.loop import user_loop as loop
from p2ptrain.trainer.result import build
from p2ptrain.trainer.weights.blobs import MemoryBlobs
from p2ptrain.trainer.weights.checkpoint import FolderCheckpoints
from tests.daemon.forked_attach import forked_attach  # noqa: F401
from tests.systems import only_linux_has

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other
forks = only_linux_has("a safe `fork`, by which these processes start")

EXAMPLES = Path(__file__).parents[2] / "examples"
TOKENS = torch.arange(5, 21)[None]


@pytest.fixture
def story(tmp_path):
    return write_story(tmp_path / "story.txt")


@pytest.fixture
def gpt2(tmp_path, story):
    transformers, folder = require("transformers"), tmp_path / "gpt2"
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=290, n_positions=32, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
    inner = tokenizer_of_story(story, 290)
    transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token=END_TOKEN).save_pretrained(folder)
    (folder / "README.md").write_text("---\nlicense: mit\n---\n")
    return folder


@pytest.fixture
def resnet(tmp_path):
    return write_resnet(tmp_path / "resnet")


def trained(home, task, data, *settings):
    """Create a swarm, train it in this process and return the model."""
    home.found("--data", str(data), *(f"--set={one}" for one in settings), task=task)
    swarm_files.use(home.folder.files)
    setup = trainer_setup(home.folder.manifest(), Config(), home.folder)
    engine = Engine(setup, MemoryBlobs(), FolderCheckpoints(home.folder.checkpoint))
    assert engine.perform(effects.Train(10)).loss > engine.perform(effects.Train(10)).loss
    engine.perform(effects.Checkpoint(b""))
    result = build(setup)
    result.load_checkpoint(home.folder.checkpoint)
    return result.net.eval()


def exported(home, form):
    outcome = home.call("export", "--as", form, "-o", folder := home.home.with_name("exported"))
    assert outcome.code == 0, outcome.err
    assert f'library_name: "{form}"' in (folder / "README.md").read_text(encoding="utf-8")
    return folder


def causal(folder):
    return require("transformers").AutoModelForCausalLM.from_pretrained(folder)


def test_a_gpt_from_scratch_gives_the_same_scores_in_transformers(home, story, monkeypatch):
    monkeypatch.setitem(SIZES, "1m", SIZES["1m"]._replace(layers=2))
    net = trained(home, "text", story, "context=16", "batch_size=4")
    folder = exported(home, "transformers")
    assert torch.allclose(causal(folder)(TOKENS).logits, net(TOKENS), atol=1e-4)
    tokenizer = require("transformers").AutoTokenizer.from_pretrained(folder)
    assert tokenizer.tokenize(" the queen") == ["Ġthe", "Ġqueen"]
    assert home.call("try", "the cat").out.startswith("the cat")
    talk = home.call("try", stdin="the cat\n/clear\nour dog\n/bye\n")
    assert (talk.err.count(">>> "), len(talk.out) > 10) == (4, True)


def test_lora_stores_only_adapters_and_exports_to_peft_and_transformers(homes, story, gpt2):
    (gpt2 / "chat_template.jinja").write_text("{% for one in messages %}<{{ one.content }}>{% endfor %}")
    net = trained(home := homes("a"), "text", story, f"model={gpt2}", "lora=2", "lr=0.02")
    assert len(load_file(home.folder.checkpoint / "checkpoint.safetensors")["weights"]) == 2 * 32 * 16
    scores = net(TOKENS).logits
    assert not torch.allclose(causal(gpt2)(TOKENS).logits, scores, atol=1e-3)
    adapted = require("peft").AutoPeftModelForCausalLM.from_pretrained(exported(home, "peft"))
    assert torch.allclose(adapted(TOKENS).logits, scores, atol=1e-5)
    assert torch.allclose(causal(exported(home, "transformers"))(TOKENS).logits, scores, atol=1e-5)
    assert home.call("try", stdin="hello\nagain\n").code == 0
    home.start("bootstrap")
    friend = homes("b")
    assert re.search(r"gpt2 from members: \d+ kB, licence mit", friend.join(home.invite()).err)
    assert [one.name for one in friend.folder.files.iterdir()] == ["replacing"]  # nothing is downloaded yet


def test_pictures_open_in_timm_with_their_classes(home, tmp_path, resnet):
    photos = write_pictures(tmp_path / "photos")
    trained(home, "pictures", photos, f"model={resnet}", "size=32", "freeze=true")
    timm, file = require("timm"), photos / "red" / "2.png"
    folder = exported(home, "timm")
    net = timm.create_model(f"local-dir:{folder}", checkpoint_path=f"{folder}/model.safetensors").eval()
    pixels = timm.data.create_transform(**timm.data.resolve_model_data_config(net))(Image.open(file))
    assert net.pretrained_cfg["label_names"] == ["blue", "red"]
    ours = float(re.search(r"red: (\d+)", home.call("try", file).out)[1])
    assert 100 * net(pixels[None]).softmax(1)[0, 1].item() == pytest.approx(ours, abs=3)


def test_gpt2_attaches_with_a_dataset_and_no_loss(home, gpt2):
    net, rows = causal(gpt2), [TOKENS[0].tolist(), TOKENS[0, :9].tolist()]
    each = [net(TOKENS[:, :count], labels=TOKENS[:, :count]).loss.item() for count in (16, 9)]
    for batch in ((TOKENS,), (TOKENS[:, :-1], TOKENS[:, 1:]), {"input_ids": TOKENS, "labels": TOKENS}):
        assert loop.implied_loss(net, batch).item() == pytest.approx(each[0])
    data = require("datasets").Dataset.from_dict({"input_ids": rows, "text": ["a", "b"]})
    with attach(net, swarm="t", home=home.home, held_out=data) as swarm:
        swarm.step()
    assert home.call("evaluate", "--json", "-").json["loss"] == pytest.approx(
        (15 * each[0] + 8 * each[1]) / 23
    )
    assert torch.equal(causal(exported(home, "transformers"))(TOKENS).logits, causal(gpt2)(TOKENS).logits)


# -- the examples ----------------------------------------------------------------------------------


def run(home, name, *words, invite=""):
    def main():
        gc.freeze()  # the libraries collect garbage, which would copy all the inherited memory
        os.chdir(home.home)
        os.environ |= {"P2PTRAIN_HOME": str(home.home), "P2PTRAIN_INVITE": invite, MARK: str(home.home)}
        sys.argv = [name, *map(str, words)]
        names = runpy.run_path(str(EXAMPLES / name), run_name="__main__")
        if "swarm" in names:  # a fork calls no `atexit`
            names["swarm"].close()

    process = multiprocessing.get_context("fork").Process(target=main, daemon=True)
    process.start()
    return process


def together(homes, name, *words):
    """Run an example as a founder and a friend; they must end with the same weights."""
    assert len(re.findall(r"^.*(?:p2ptrain|swarm\.).*$", (EXAMPLES / name).read_text(), re.M | re.I)) <= 5
    a, b = homes("a"), homes("b")
    founder = run(a, name, *words, "--wait-for=1")
    until(lambda: a.control.exists() or not founder.is_alive(), "no daemon starts")
    for process in (run(b, name, *words, "--wait-for=1", invite=a.invite()), founder):
        process.join(120)
        assert process.exitcode == 0
    ours, theirs = (load_file(one.folder.checkpoint / "checkpoint.safetensors") for one in (a, b))
    first = torch.frombuffer(bytearray(start_of(a).read_bytes()), dtype=torch.float32)
    assert (ours["weights"] - theirs["weights"]).norm() < 0.05 * (ours["weights"] - first).norm()
    assert not torch.equal(ours["optimizer/0/exp_avg"], theirs["optimizer/0/exp_avg"]), "the same batches"
    return b


def start_of(home):
    return swarm_files.SwarmFileStore(home.folder.files).path(home.folder.manifest().task_config["weights"])


@forks
def test_the_trainer_example(homes, story, gpt2, monkeypatch):
    require("peft"), require("tensorboardX"), require("transformers").Trainer  # imported before the fork
    # Its files are named by the host and the second, so a run within one second would overwrite its own.
    monkeypatch.setattr("tensorboardX.event_file_writer.socket", SimpleNamespace(gethostname=token_hex))
    words = "trainer_lora.py", story, f"--model={gpt2}", "--steps=30", "--context=16"
    home = together(homes, *words, "--report-to=tensorboard")
    assert any(b"swarm/members" in one.read_bytes() for one in home.home.rglob("events.out.*"))
    agreed = load_file(exported(home, "peft") / "adapter_model.safetensors")
    again = run(home, *words)
    again.join(60)
    assert again.exitcode == 0
    torch.testing.assert_close(load_file(home.home / "bard" / "adapter_model.safetensors"), agreed)
    adapted, merged = causal(home.home / "bard"), causal(exported(home, "transformers"))
    assert torch.allclose(adapted(TOKENS).logits, merged(TOKENS).logits, atol=1e-5)
    assert home.call("try", "the cat").out.startswith("the cat")


@forks
def test_the_lightning_example(homes, tmp_path, resnet):
    require("lightning")
    photos = write_pictures(tmp_path / "photos", count=20)
    home = together(
        homes, "lightning_timm.py", photos, f"--model=local-dir:{resnet}", "--steps=12", "--size=32"
    )
    assert any(b"swarm/members" in one.read_bytes() for one in home.home.rglob("events.out.*"))
    saved = torch.load(next(home.home.rglob("swarm.ckpt")), weights_only=True)  # noqa: TID251 - our own
    net = require("timm").create_model(f"local-dir:{exported(home, 'timm')}", pretrained=True)
    assert torch.equal(saved["state_dict"]["net.fc.weight"], net.fc.weight)
    assert home.call("try", photos / "red" / "1.png").out.startswith("class ")


@forks
@pytest.mark.thorough
def test_the_plain_loop_example(homes, story):
    home = together(homes, "nano_gpt.py", story, "--steps=30", "--width=16")
    assert home.call("evaluate", "--json", "-").json["loss"] < 5.0
