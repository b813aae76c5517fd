"""A pretrained base takes the form that suits each member, and their adapters still fit together."""

from dataclasses import replace

import pytest
import torch
from torch.nn.functional import cross_entropy

from lab.own_files import own_cache, tokenizer_of_story, write_story  # noqa: F401
from lab.trainer.helpers import InspectedEngine, weights
from p2ptrain.data.records.plain import END_TOKEN
from p2ptrain.models import pretrained
from p2ptrain.protocol.effects import Evaluate, Publish, Train
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.protocol.types import OWN
from p2ptrain.tasks import text
from p2ptrain.trainer import room
from p2ptrain.trainer.data import folders
from p2ptrain.trainer.libraries import require
from p2ptrain.trainer.process.messages import Setup
from p2ptrain.trainer.task import settings_of

pytestmark = pytest.mark.filterwarnings("ignore")  # the libraries warn about each other

SHAPE = {"vocab_size": 290, "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 32}
TOKENS = torch.arange(5, 22)[None]


@pytest.fixture
def base(tmp_path):
    """Return a function that saves a small model in bf16, and returns a swarm's settings for LoRA on it."""

    def save(kind="Llama", config=(), **settings):
        transformers, folder = require("transformers"), tmp_path / kind
        folders.set_user_data(str(story := write_story(tmp_path / "story.txt")))
        torch.manual_seed(0)
        shape = getattr(transformers, f"{kind}Config")(**SHAPE, **HEADS, **dict(config))
        getattr(transformers, f"{kind}ForCausalLM")(shape).bfloat16().save_pretrained(folder)
        inner = tokenizer_of_story(story, 290)
        transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token=END_TOKEN).save_pretrained(
            folder
        )
        return text.task.completed({"model": str(folder), "lora": 4, "lr": 0.02, "context": 16} | settings)

    return save


def member(settings, **local):
    return InspectedEngine(Setup(task="text", task_config=settings, costs=False, **local))


def types(engine):
    return {one.dtype for one in engine.trainer.vector.frozen.values() if one.ndim > 1}


@pytest.mark.parametrize(("kind", "is_plain"), [("Llama", True), ("Gemma2", False)])
def test_the_loss_is_the_models_own_also_if_it_caps_its_logits(base, kind, is_plain):
    net = text.task.model(text.task.configure(base(kind))).eval()
    expected = cross_entropy(net(TOKENS[:, :-1]).logits[0], TOKENS[0, 1:])
    assert net.has_plain_head == is_plain
    torch.testing.assert_close(text.loss(net, TOKENS)[0][0], expected)


@pytest.mark.parametrize(("fastest", "dtype"), [("f32", torch.float32), ("bf16", torch.bfloat16)])
def test_a_large_base_has_the_type_in_which_the_device_is_fast(base, monkeypatch, fastest, dtype):
    monkeypatch.setattr(pretrained, "F32_BYTES_MAX", 0)
    monkeypatch.setattr(room, "fastest_precision", lambda _: fastest)
    assert types(member(base(), precision="auto")) == {dtype}


def test_a_member_with_little_memory_quantises_the_base_and_still_works_with_the_others(base):
    pytest.importorskip("bitsandbytes")
    settings = base(lr=0.01)  # at the fixture's rate, the loss spikes now and then
    exact, small = member(settings), member(settings, memory=400_000, slot=1)
    assert (torch.uint8 in types(exact), torch.uint8 in types(small)) == (False, True)
    assert torch.uint8 not in types(member(settings | {"bits": 16}, memory=400_000))
    assert exact.fingerprint == small.fingerprint
    assert torch.equal(weights(exact), weights(small))
    small.perform(Evaluate("first", (OWN,)))
    small.perform(Train(10))
    blob = small.perform(Publish("p")).blob
    exact.blobs.share_from(blob, small.blobs)
    untrained, taken = exact.perform(Evaluate("e", (OWN, blob))).losses
    assert taken < untrained - 0.2
    assert taken == pytest.approx(small.perform(Evaluate("e", (OWN,))).losses[0], rel=0.02)


def test_adapters_trained_in_4_bits_are_merged_into_the_original_weights(base, tmp_path):
    pytest.importorskip("bitsandbytes")
    settings = base(bits=4)
    small, exact = member(settings), member(settings | {"bits": 16})
    small.perform(Train(5))
    exact.trainer.vector.load(weights(small))
    text.export(small.trainer.net, text.task.configure(settings), "transformers", tmp_path / "out")
    merged = require("transformers").AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert torch.allclose(merged(TOKENS).logits, exact.trainer.net.eval()(TOKENS).logits, atol=1e-4)


def test_bits_need_adapters():
    with pytest.raises(ManifestError, match="frozen base"):
        text.Config(model="any", bits=4)


def test_new_swarms_get_the_newest_edition_and_older_ones_keep_their_model(tmp_path):
    folders.set_user_data(str(write_story(tmp_path / "story.txt")))
    new = text.task.configure({})
    old = replace(new, edition=0)
    assert [text.model(one).transformers_config()["model_type"] for one in (new, old)] == ["qwen3", "llama"]
    assert not {"edition", "bits"} & settings_of(old).keys()
    assert [text.Config(size="125m", schema=schema).batch_size for schema in ("", old.schema)] == [64, 16]
