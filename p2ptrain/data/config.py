"""The settings of the task `text`."""

import re
from dataclasses import dataclass, replace

from p2ptrain.data import kept
from p2ptrain.data.own_files import DialectConfig, PretrainedConfig, check_choice, check_range
from p2ptrain.data.personal import rules
from p2ptrain.data.records.collection import READER, Reader
from p2ptrain.data.storage.hub import SHORT_NAMES
from p2ptrain.data.tokens.examples import HELD_MAX
from p2ptrain.models.gpt import SCALE, SIZES, LlamaSize, size_named
from p2ptrain.protocol import editions
from p2ptrain.protocol.editions import Edition
from p2ptrain.protocol.errors import ManifestError
from p2ptrain.trainer.data.folders import HUB_PREFIX
from p2ptrain.trainer.task import added_setting

VALIDATION_BATCHES = 4
TEST_BATCHES = 16
"""These are small because evaluating an example costs a third as much as training on it."""

SCALE_TEST_EXAMPLES = 1024
"""Speedups are read off the scale model's test loss, where 0.01 is 4 % of a speedup (measured)."""

EVALUATED_MAX = 16
"""Examples that are evaluated at once."""

EDITION = editions.NEWEST

NEW_TOKENS_MAX = 65_536

SHORT_ANSWER_TOKENS = 64
"""A few sentences."""


@dataclass(frozen=True, kw_only=True)
class Config(PretrainedConfig, DialectConfig):
    """Settings of the language model.

    size: size of a GPT from scratch: 1m, 5m, 15m, 40m, 125m or 350m; by default 1m, or 5m for over 5 MB.
    lora: rank of the LoRA adapters on a frozen `model`; 0 trains all its weights.
    context: tokens per example; 0 uses the default for `size`, and for a `model` 128 or what its
        conversations need.
    field: the only field or column to train on; by default the format is recognised.
    fields: your names for the usual fields and roles, as in `question:Frage,answer:Antwort`.
    files: patterns for the only files of a folder that are read, as in `*.txt,src/*.py`.
    train_on: `answers`, or `all` tokens of the conversations of a `model` or a later stage.
    tied: share the input and output embeddings of a GPT from scratch; `pipeline` unties them.
    optimizer: by default `muon` from scratch, and `adamw` for a `model`.
    batch_size: examples per step; 0 uses 16 from scratch, more from `125m` on, and 4 for a `model`.
    bits: 4 quantises the base model of `lora`, and 16 forbids it; by default members do if memory is short.
    edition: of a GPT from scratch: 1 is a Llama; 2 normalises queries and keys as Qwen3 does, and has a
        quicker Muon; 3, the default, has better initial weights, learning rates and weight decay.
    recipe: for a `model`: `continue` for a long run on plain text, or `tune`; by default the plan chooses.
    new_tokens: the most by which a `model`'s tokeniser is extended, if that saves a quarter of the tokens.
    chat_format: how a `model` reads conversations: `own`, `chatml` or `plain`; by default its own template.
    marks, own_head: derived from a `model`: the ids of special tokens that it must learn, and whether it has
        an output layer of its own although its config calls that tied.
    rehearse: mix chats that a `model` has written itself into one's own, so that it keeps what it knew.
    memorise: learn a small file of chats whole, with none held out in the end.
    combine: members train their adapters apart, and combine them. A plan turns these three on where they fit.
    sources, founders_bytes: derived from several `--data`.
    start: the weights with which a later stage begins; see `p2ptrain swarm next`.
    form, template, example_tokens, answer_tokens: derived from the founder's conversations: how the model is
        asked, its template with marks around answers, and the mean lengths.
    """

    size: str = ""
    lora: int = 0
    context: int = 0
    field: str | int = ""
    tied: bool = True
    optimizer: str = ""
    batch_size: int = 0
    clip: float = 1.0
    warmup: int = 10
    bits: int = added_setting(0)
    edition: int = added_setting(0)
    fields: str = added_setting("")
    files: str = added_setting("")
    train_on: str = added_setting("answers")
    start: str = added_setting("")
    form: str = added_setting("")
    template: str = added_setting("")
    example_tokens: int = added_setting(0)
    answer_tokens: int = added_setting(0)
    recipe: str = added_setting("")
    new_tokens: int = added_setting(0)
    sources: str = added_setting("")
    founders_bytes: int = added_setting(0)
    chat_format: str = added_setting("")
    marks: str = added_setting("")
    own_head: bool = added_setting(False)
    rehearse: bool = added_setting(False)
    memorise: bool = added_setting(False)
    combine: bool = added_setting(False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "optimizer", self.optimizer or ("adamw" if self.model else "muon"))
        object.__setattr__(self, "size", self.size.lower())
        object.__setattr__(self, "batch_size", self.batch_size or self._usual_batch())
        super().__post_init__()
        if self.size != SCALE:
            check_choice("size", self.size, ("", *SIZES))
        check_range("lora", self.lora, 0, 1024)
        check_range("context", self.context, 0, 32768)
        check_choice("bits", str(self.bits), ("0", "4", "16"))
        check_range("edition", self.edition, 0, EDITION)
        check_choice("train_on", self.train_on, ("answers", "all"))
        check_choice("form", self.form, ("", "conversation", "completion"))
        check_choice("recipe", self.recipe, ("", "continue", "tune"))
        check_range("new_tokens", self.new_tokens, 0, NEW_TOKENS_MAX)
        if (self.recipe or self.new_tokens) and not self.model:
            raise ManifestError("`recipe` and `new_tokens` need a pretrained model", "add `--set model=NAME`")
        check_choice("chat_format", self.chat_format, ("", "own", "chatml", "plain"))
        if self.chat_format and not self.model:
            raise ManifestError("`chat_format` needs a pretrained model", "add `--set model=NAME`")
        if not re.fullmatch(r"([0-9]{1,7}( [0-9]{1,7})*)?", self.marks):
            raise ManifestError("the setting `marks` is no list of token ids", "leave it out")
        if self.bits and not self.lora:
            raise ManifestError("only the frozen base of `lora` can have fewer `bits`", "add `--set lora=16`")
        if self.lora and not self.model:
            raise ManifestError("`lora` needs a pretrained model", "add `--set model=NAME`")
        if (self.rehearse or self.memorise) and not (self.model and self.data == "own"):
            raise ManifestError("`rehearse` and `memorise` need a `model` and own files", "leave them out")
        if self.combine and not (self.lora and self.data == "own"):
            raise ManifestError("`combine` needs `lora` and each member's own files", "leave it out")
        if self.label_smoothing:
            raise ManifestError("the task `text` does not support `label_smoothing`", "leave it out")
        if self.size and self.model:
            raise ManifestError("`size` is for a GPT from scratch", "leave out `size` or `model`")

    @property
    def mark_ids(self) -> list[int]:
        return list(dict.fromkeys(map(int, self.marks.split())))

    @property
    def gpt_edition(self) -> Edition:
        """The edition in force. An existing swarm that names none has the first, as the scale model does."""
        is_first = self.schema or self.model or self.size == SCALE
        return Edition(self.edition or (1 if is_first else EDITION))

    @property
    def replacing(self) -> rules.Rules:
        """What this member replaces. Copies of the same files must stay alike."""
        return rules.Rules() if self.data == "same" else rules.in_force()

    @property
    def reader_in_force(self) -> int:
        """An existing swarm that names no `reader` has the one before."""
        return self.reader or READER - bool(self.schema)

    @property
    def record_reader(self) -> Reader:
        way = kept.of_stage(self.start)
        usual = str(self.field), self.fields, self.dialect, self.splits and way.has_splits, self.knows_answers
        kinds = way.suffixes, way.has_records
        reader = Reader(*usual, str(self.subset), *kinds, drops_duplicates=True, has_chats=way.has_chats)
        return replace(reader, files=self.files, is_earlier=self.reader_in_force < READER)

    def reader_in_mix(self, place: str) -> Reader:
        """Return the reader for one of several sources.

        Settings that describe files apply to all sources, except the data sets with a short name.
        """
        if not place.startswith(HUB_PREFIX):
            return replace(self.record_reader, subset="")
        owner, name = re.split("[/@#]", place.removeprefix(HUB_PREFIX))[:2]
        if any(
            one.lower().startswith(f"{HUB_PREFIX}{owner}/{name}/".lower()) for one in SHORT_NAMES.values()
        ):
            return Reader(fine_tunes=self.knows_answers, drops_duplicates=True)
        return self.record_reader

    @property
    def knows_answers(self) -> bool:
        """Whether a conversation is an example with answers. A GPT from scratch must learn from all of it."""
        return bool(self.model or self.start) and kept.of_stage(self.start).has_answers

    def held_examples(self, split: str) -> int:
        """Return how many examples of the validation or test data are evaluated at most."""
        if split == "test" and (self.size == SCALE or self.example_tokens):
            return HELD_MAX if self.example_tokens else SCALE_TEST_EXAMPLES
        return (TEST_BATCHES if split == "test" else VALIDATION_BATCHES) * (4 if self.model else 16)

    @property
    def has_short_answers(self) -> bool:
        """Whether it makes sense to count the answers that are right word for word."""
        return 0 < self.answer_tokens <= SHORT_ANSWER_TOKENS

    @property
    def evaluated_at_once(self) -> int:
        return min(self.batch_size, EVALUATED_MAX)

    def size_named(self, name: str) -> LlamaSize:
        """Return a GPT's usual dimensions in this edition."""
        return size_named(name)._replace(qk_norm=self.gpt_edition.normalises_queries)

    def _usual_batch(self) -> int:
        size = SIZES.get(self.size) if self.gpt_edition.batch_follows_size else None
        usual = 4 if self.model else 16
        return max(usual, size.step_tokens // (self.context or size.context)) if size else usual
