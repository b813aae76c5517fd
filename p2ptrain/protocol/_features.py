"""Which rules a swarm follows. The settings `reader` and `edition` get their meaning here.

A swarm keeps the two numbers that it began with, or its examples, its held-out data and its model would
change. A founder may name lower ones, to admit members of an earlier version. To add a rule, add a field,
raise the newest number, and say in `FeatureSet.of` from which number on it holds. Tables and pictures
number their editions by themselves, in their `config.py`.
"""

from dataclasses import dataclass
from functools import cache

NEWEST_READER = 4
NEWEST_EDITION = 3


@dataclass(frozen=True, kw_only=True)
class FeatureSet:
    """The rules for reading files, and for building and training a GPT from scratch.

    detects_dialects: it finds or refuses a file's encoding, header and spelling, and honours named splits.
    reads_records: a text is a list of records, which may be conversations.
    reads_tokenizer_config: a base's named chat templates, tokeniser class and special tokens count.
    detects_formats: it knows files by their content.
    holds_out_evenly: held-out text comes from all over a data set on the hub.
    keeps_marks_with_letters: a new tokeniser does not split at combining marks.
    drops_duplicates: a document that comes again is left out.
    mixes_sources: there may be several `--data`.
    divides_data: members tell each other what they have read, and jump over that.
    stages_know_answers: a GPT's later stage trains on the answers of conversations.
    continues_bases: the plan may choose the recipe `continue`.
    pins_licence: a base's licence files belong to the swarm.
    learns_from_all: a new swarm's objective is `all`.
    normalises_queries: queries and keys are normalised, as in Qwen3.
    has_quick_muon: see `Muon.is_quick`.
    batch_follows_size: large sizes have larger batches.
    alternates_signs: see `Llama.alternate_signs`.
    decays_hidden_weights: see `optimizer.HIDDEN_DECAY`.
    has_group_schedule: see `learning_rate.group_factor`. The schedule also ends at a lower rate.
    """

    reader: int
    edition: int
    detects_dialects: bool
    reads_records: bool
    reads_tokenizer_config: bool
    detects_formats: bool
    holds_out_evenly: bool
    keeps_marks_with_letters: bool
    drops_duplicates: bool
    mixes_sources: bool
    divides_data: bool
    stages_know_answers: bool
    continues_bases: bool
    pins_licence: bool
    learns_from_all: bool
    normalises_queries: bool
    has_quick_muon: bool
    batch_follows_size: bool
    alternates_signs: bool
    decays_hidden_weights: bool
    has_group_schedule: bool

    @staticmethod
    @cache
    def of(reader: int = 1, edition: int = 1) -> "FeatureSet":
        return FeatureSet(
            reader=reader,
            edition=edition,
            detects_dialects=reader >= 2,
            reads_records=reader >= 2,
            reads_tokenizer_config=reader >= 2,
            detects_formats=reader >= 3,
            holds_out_evenly=reader >= 3,
            keeps_marks_with_letters=reader >= 3,
            drops_duplicates=reader >= 4,
            mixes_sources=reader >= 4,
            divides_data=reader >= 4,
            stages_know_answers=reader >= 4,
            continues_bases=reader >= 4,
            pins_licence=reader >= 4,
            learns_from_all=reader >= 4,
            normalises_queries=edition >= 2,
            has_quick_muon=edition >= 2,
            batch_follows_size=edition >= 2,
            alternates_signs=edition >= 3,
            decays_hidden_weights=edition >= 3,
            has_group_schedule=edition >= 3,
        )


def of_config(cfg: object) -> FeatureSet:
    """Return the features of any task's settings. A task that knows of none has the first rules."""
    found = getattr(cfg, "feature_set", None)
    return found if isinstance(found, FeatureSet) else FeatureSet.of()


def of_reader(setting: object) -> FeatureSet:
    """Return the features for the `reader` in a manifest, which may be absent or invalid."""
    return FeatureSet.of(max(1, min(setting, NEWEST_READER)) if isinstance(setting, int) else 1)


def default_edition(reader: int) -> int:
    """Return the newest edition that all members with this reader know."""
    return NEWEST_EDITION if reader >= 4 else 2


def reader_for_stage(before: int, *, mixes_sources: bool) -> int:
    """Return the oldest reader that will do for a next stage, since members may lack a newer one."""
    return max(before, 4 if mixes_sources else 3)
