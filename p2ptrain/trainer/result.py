"""A trained model: evaluating it, sampling from it and exporting it.

An export is a folder with a config and safetensors, as transformers, peft and timm store their models.
"""

import hashlib
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import msgspec
import safetensors
import torch
from msgspec import Struct
from msgspec.structs import replace
from safetensors.torch import save_file
from torch import Tensor, nn

from p2ptrain.protocol.errors import ConfigError, P2PTrainError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.protocol.types import TURN, Seconds
from p2ptrain.trainer.activity import doing
from p2ptrain.trainer.data import loader
from p2ptrain.trainer.data.loader import BatchLoader, Selection
from p2ptrain.trainer.device import choose_all
from p2ptrain.trainer.process.messages import IMAGES_MAX, SampleReply, Setup
from p2ptrain.trainer.room import room_for
from p2ptrain.trainer.seeds import Randomness, derive_seed
from p2ptrain.trainer.task import Task, find, user_code
from p2ptrain.trainer.training.precision import compute_mode
from p2ptrain.trainer.weights import importing
from p2ptrain.trainer.weights.checkpoint import fingerprint, peek
from p2ptrain.trainer.weights.evaluate import Evaluator, evaluating
from p2ptrain.trainer.weights.vector import Vector

STATE_DICT = "state_dict"

NEW_TOKENS = 80
TEMPERATURE, TOP_K = 0.8, 40

SAMPLE_CHARS_MAX = 100_000

WORDS_MIN = 5
"""Shorter sentences turn up by chance (guess)."""

PAIRS_MIN = 0.75
"""Even unseen text by the same author has many new word pairs (measured on Shakespeare)."""

TEXT_CHARS_MAX = 2_000_000
"""The word pairs of this much text take some tens of megabytes."""

WORD = re.compile(r"\w+(?:'\w+)*")
SENTENCE = re.compile(r"(?:^|(?<=[.!?:])\s)\s*([^.!?:]+[.!?])(?=\s|$)")

CARD_VERSION = 1


def messages_of(prompt: str) -> list[dict[str, Any]]:
    turns = prompt.removeprefix(TURN).split(TURN)
    return [{"role": ("user", "assistant")[at % 2], "content": one} for at, one in enumerate(turns)]


def generate_text(net: Any, tokenizer: Any, prompt: str) -> str:
    """Generate text with a transformers causal model. Chat models reply; others continue the prompt.

    The prompt may be a conversation with `TURN` before each turn, in which case only the reply is returned.
    """
    text, chats, begin = (
        prompt.replace(TURN, "") or "\n",
        bool(tokenizer.chat_template),
        [tokenizer.bos_token_id],
    )
    if chats:
        text = tokenizer.apply_chat_template(messages_of(prompt), add_generation_prompt=True, tokenize=False)
    room = min(getattr(net.config, "max_position_embeddings", 1024), 2048)
    count = min(NEW_TOKENS, room // 2)
    tokens = tokenizer.encode(text, add_special_tokens=False)
    begin *= (tokens if chats else tokenizer.encode(text))[:1] == begin
    tokens = tokens[len(begin) :] if tokens[:1] == begin else tokens
    seen = torch.tensor([begin + tokens[count + len(begin) - room :]], device=net.device)
    written = net.generate(
        input_ids=seen,
        attention_mask=torch.ones_like(seen),
        max_new_tokens=count,
        min_new_tokens=1 if chats else 2,
        do_sample=True,
        temperature=TEMPERATURE,
        top_k=TOP_K,
        use_cache=True,
        pad_token_id=tokenizer.eos_token_id,
        eos_token_id=stop_tokens(net, tokenizer.eos_token_id) or None,
    )
    reply: str = tokenizer.decode(written[0, seen.shape[1] :], skip_special_tokens=True)
    return reply.strip() if chats else reply if prompt.startswith(TURN) else prompt + reply


def stop_tokens(net: Any, end: int | None) -> list[int]:
    """Return a transformers model's stop tokens, with the tokeniser's `end`, which ends what is trained."""
    known = getattr(getattr(net, "generation_config", None), "eos_token_id", None)
    return [
        one
        for one in dict.fromkeys([*(known if isinstance(known, list) else [known]), end])
        if one is not None
    ]


def sample(task: Task, cfg: Any, net: nn.Module, prompt: str) -> str:
    """Return the model's output for a prompt. An empty prompt lets the task choose.

    Raises:
        ConfigError: the task has no `sample`.
        ManifestError: `sample` fails.
    """
    if task.sample is None:
        raise ConfigError(f"the task {task.name} has nothing to show", "give it a `sample` function")
    with evaluating(net), user_code("`sample` fails"):
        return str(task.sample(net, cfg, prompt))


def whole_sentence(output: str, training_text: Callable[[], str]) -> str:
    """Return the first sentence whose words, and most of whose word pairs, are in the training text.

    Real words alone would prove nothing, because a model with whole words as tokens writes them at once.

    Raises:
        P2PTrainError: there is no training text to compare with.
    """
    known, pairs = _words_and_pairs(training_text)
    if not known:
        raise P2PTrainError("this model does not learn to write from scratch")
    for match in SENTENCE.finditer(output):
        words = WORD.findall(match[1].lower())
        starts_well = match[1][0].isalpha() and not match[1][0].islower()
        is_fluent = sum(pair in pairs for pair in pairwise(words)) >= PAIRS_MIN * (len(words) - 1)
        if starts_well and is_fluent and len(set(words)) >= WORDS_MIN and known.issuperset(words):
            return " ".join(match[1].split())
    return ""


@lru_cache(maxsize=1)
def _words_and_pairs(training_text: Callable[[], str]) -> tuple[set[str], set[tuple[str, str]]]:
    words = WORD.findall(training_text()[:TEXT_CHARS_MAX].lower())
    return set(words), set(pairwise(words))


def gallery_reply(task: Task, cfg: Any, net: nn.Module, step: int) -> SampleReply | None:
    """Reply with the task's gallery. Return None if it has none."""
    if task.gallery is None:
        return None
    try:
        with evaluating(net), user_code("`gallery` fails"):
            reply = SampleReply(step, images=tuple(task.gallery(net, cfg))[:IMAGES_MAX])
            # Only decoding checks the limits, and the daemon treats an invalid reply as a broken trainer.
            return msgspec.msgpack.decode(msgspec.msgpack.encode(reply), type=SampleReply)
    except P2PTrainError as error:
        return SampleReply(0, reason=error.message, hint=error.hint)


def sample_reply(show: Callable[[str], tuple[int, str]], prompt: str) -> SampleReply:
    """Reply to a `SampleRequest`."""
    try:
        step, text = show(prompt)
    except P2PTrainError as error:
        return SampleReply(0, reason=error.message, hint=error.hint)
    return SampleReply(step, text[:SAMPLE_CHARS_MAX])


class Evaluation(Struct, frozen=True):
    """Mean loss and accuracy with their standard errors. Accuracy is None if the task has none.

    seconds: evaluation time. is_personal: the test data was matched to the local class frequencies.
    """

    loss: float
    error: float
    accuracy: float | None
    accuracy_error: float | None
    examples: int
    seconds: Seconds
    is_personal: bool = False


class ModelCard(Struct, frozen=True, kw_only=True):
    """The model card of a weights file. Keys are only ever added. None means unknown.

    settings: overrides of the task's defaults. loss, error, accuracy: on the test data.
    is_personal: see `Evaluation`. data_licence: the data's terms, which matter when sharing the weights.
    """

    card: int = CARD_VERSION
    file: str
    sha256: str
    date: str
    p2ptrain: str
    task: str
    task_version: str
    settings: Settings
    parameters: int
    swarm: str | None = None
    strategy: str | None = None
    members: int | None = None
    steps: int | None = None
    samples: int | None = None
    loss: float | None = None
    error: float | None = None
    accuracy: float | None = None
    examples: int | None = None
    is_personal: bool = False
    unmeasured: str = ""
    data_licence: str = ""


@dataclass
class TrainedModel:
    """A task's model, with the swarm's initial weights until others are loaded.

    is_personal: the weights are personalised, so they are tested on data like the local training data.
    """

    task: Task
    cfg: Any
    setup: Setup
    device: torch.device
    net: nn.Module
    vector: Vector
    step: int | None = None
    is_personal: bool = False

    @property
    def parameters(self) -> int:
        """The number of trainable parameters."""
        return self.vector.spec.trainable

    def load_file(self, path: Path, notify: importing.Notify = lambda _: None) -> None:
        """Load a weights file; see `weights/importing.py`."""
        importing.load_into(importing.read(path, notify), self.net)

    def load_checkpoint(self, folder: Path) -> None:
        """Load the latest checkpoint, even during training. Raises WeightsError if there is no usable one."""
        digest = fingerprint(self.task, self.cfg, self.setup.seed, self.vector.spec)
        state = peek(folder, digest, ("weights", "counter/"))
        self.vector.restore(state.tensors)
        self.step = state.facts.step

    def measure(self, split: Literal["test", "validation"] = "test") -> Evaluation:
        """Evaluate on a whole split. Raises ConfigError or ManifestError if the data is missing."""
        randomness = Randomness(self.device)
        with randomness.borrowed(), user_code("evaluation fails"):
            examples = self._examples(split)
            started = time.perf_counter()
            exact = compute_mode(self.device, self.net, "f32")
            evaluator = Evaluator(self.net, self.task, self.cfg, examples.take(slice(2)), exact)
            randomness.reseed(derive_seed("evaluate", self.setup.seed))
            score = evaluator.score(examples)
        accuracy, error = score.accuracy, score.accuracy_error
        seconds, is_personal = time.perf_counter() - started, self.is_personal and split == "test"
        measured = Evaluation(score.loss, score.error, accuracy, error, len(examples), seconds, is_personal)
        return replace(measured, accuracy=None, accuracy_error=None) if math.isnan(accuracy) else measured

    def _examples(self, split: str) -> Selection:
        if split == "validation" or self.is_personal:
            own = loader.split(self.task, self.cfg, self.device, self.setup)
            return own.validation if split == "validation" else own.alike
        source = BatchLoader(loader.load(self.task, self.cfg, "test"), self.device, self.task.collate)
        return Selection(source, torch.arange(len(source)))

    def sample(self, prompt: str) -> str:
        return sample(self.task, self.cfg, self.net, prompt)

    def predict(self, source: Path) -> Iterator[Sequence[Any]]:
        """See `Task.predict`."""
        assert self.task.predict is not None
        with evaluating(self.net), user_code("`predict` fails"):
            yield from self.task.predict(self.net, self.cfg, source)

    def export(self, form: str, folder: Path) -> str:
        """Write the model to an empty folder; see `Task.export`."""
        if self.task.export is not None:
            return self.task.export(self.net, self.cfg, form, folder)
        check_form(form)
        write_weights(self.net.state_dict(), folder)
        return ""

    def save(self, path: Path) -> str:
        """Write the state dict and return the file's SHA-256. Raises ConfigError on failure."""
        tensors = cpu_copies(self.net.state_dict())
        part = path.with_name(f"{path.name}.part")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            part.touch()
            mode = part.stat().st_mode  # follow the umask; safetensors makes files private
            save_file(tensors, part, {"format": "pt", "task": self.task.name, "version": self.task.version})
            with suppress(OSError):  # the file system may not support permissions
                part.chmod(mode)
            with part.open("rb") as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            part.replace(path)
        except (OSError, safetensors.SafetensorError) as error:
            raise ConfigError(f"{path} cannot be written: {error}", "choose another path with -o") from None
        return digest


def write_card(card: ModelCard, path: Path) -> None:
    """Write a model card as JSON. Raises ConfigError on failure."""
    try:
        write_json(card, path)
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be written: {error.strerror}", "choose another path with -o"
        ) from None


def build(setup: Setup) -> TrainedModel:
    """Build a task's model with the swarm's initial weights. See `Engine` for the errors."""
    task = find(setup.task, setup.format)
    cfg = task.configure(setup.task_config)
    device = choose_all(setup.device)[0]
    randomness = Randomness(device)
    with randomness.borrowed(), user_code("the model cannot be built"):
        randomness.reseed(derive_seed("start", setup.seed))
        with doing("building the model"), room_for(device, replace(setup, precision="auto")):
            net = task.model(cfg).to(device)
    return TrainedModel(task, cfg, setup, device, net, Vector(net, with_frozen=setup.format == 1))


def check_form(form: str, *possible: str) -> None:
    """Raise ConfigError unless `form` is `state_dict` or one of `possible`."""
    if form not in (*possible, STATE_DICT):
        choices = " or ".join(f"`--as {one}`" for one in dict.fromkeys((*possible, STATE_DICT)))
        raise ConfigError(f"this model cannot be exported as {form}", f"choose {choices}")


def cpu_copies(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return a state dict's tensors as safetensors needs them: contiguous and without shared storage."""
    return {
        name: value.detach().cpu().clone(memory_format=torch.contiguous_format)
        for name, value in state.items()
        if isinstance(value, Tensor)
    }


def write_weights(tensors: Mapping[str, Any], folder: Path, form: str = STATE_DICT) -> None:
    """Write tensors under the file name that the library expects."""
    name = "adapter_model.safetensors" if form == "peft" else "model.safetensors"
    save_file(cpu_copies(tensors), folder / name, {"format": "pt"})


def write_json(value: object, file: Path) -> None:
    file.write_bytes(msgspec.json.format(msgspec.json.encode(value), indent=2) + b"\n")


def write_timm_config(net: Any, folder: Path, labels: list[str] | None = None) -> None:
    """Write the `config.json` of a timm model."""
    elsewhere = ("url", "file", "hf_hub_id", "hf_hub_filename", "source", "label_names", "label_descriptions")
    known = {name: value for name, value in net.pretrained_cfg.items() if name not in elsewhere}
    config = {
        "architecture": known.pop("architecture"),
        "num_classes": net.num_classes,
        "pretrained_cfg": known | {"num_classes": net.num_classes},
    }
    write_json(config | ({"label_names": labels} if labels else {}), folder / "config.json")
