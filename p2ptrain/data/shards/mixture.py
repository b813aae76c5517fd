"""What a founder makes of several sources: their shares, one sample of them all, and one index."""

from collections.abc import Sequence
from functools import lru_cache
from math import ceil

from msgspec.structs import replace

from p2ptrain.data.shards.hub_survey import as_corpus
from p2ptrain.data.shards.text import Part, Survey
from p2ptrain.data.sources import hub_files
from p2ptrain.data.storage.index import WEIGHTS, ShardIndex
from p2ptrain.data.tokens.corpus import Corpus
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Settings
from p2ptrain.trainer.data.mix import Choice

SAMPLE_BYTES = 16 * 10**6
"""Enough for the largest tokeniser."""

SHARE_MIN = 0.001


def survey(choices: Sequence[Choice], surveys: Sequence[Survey], form: str) -> Survey:
    """Its `text_bytes` is as much as can be read before a source repeats. Raises ConfigError."""
    left = 1 - sum(one.share for one in choices)
    pairs = list(zip(choices, surveys, strict=True))
    unweighted_bytes = sum(found.text_bytes for choice, found in pairs if not choice.share)
    parts = []
    for number, (choice, found) in enumerate(pairs, 1):
        share = choice.share or left * found.text_bytes / unweighted_bytes
        if share < SHARE_MIN:
            raise ConfigError(
                f"{choice.place} would be only {100 * share:.1g} % of the tokens",
                f"give it a share, as in `--data {choice.place}:50%`",
            )
        # The names of the founder's files are not shared.
        name = hub_files.listing(choice.place).hub.repository if choice.is_on_hub else f"text {number}"
        parts.append(Part(name, share, found))
    sample = _blend(tuple((one.share, one.survey.sample) for one in parts))
    text_bytes = round(min(one.survey.text_bytes / one.share for one in parts))
    return Survey(sample, text_bytes, form=form, parts=tuple(parts))


@lru_cache(maxsize=2)
def _blend(samples: tuple[tuple[float, Corpus], ...]) -> Corpus:
    main_share, main = max(samples, key=lambda one: one[0])
    total = min(SAMPLE_BYTES, main.size / main_share)
    return as_corpus(["".join(sample.spread(ceil(share * total))).encode() for share, sample in samples])


def index(parts: Sequence[Part], indices: Sequence[ShardIndex], shares: Sequence[float]) -> ShardIndex:
    """`shares` are of the examples."""
    if len(indices) == 1:
        return indices[0]
    first, *others = (
        replace(one, name=part.name, weight=max(1, round(WEIGHTS * share)))
        for part, one, share in zip(parts, indices, shares, strict=True)
    )
    return replace(first, others=tuple(others))


def settings(choices: Sequence[Choice], parts: Sequence[Part]) -> Settings:
    """Return what members and the model's card are told about the sources."""
    licences = [
        f"{hub_files.settings_of(choice.place)['data_licence']} ({part.name})"
        for choice, part in zip(choices, parts, strict=True)
        if choice.is_on_hub
    ]
    sources = ", ".join(f"{100 * one.share:.3g} % {one.name}" for one in parts)
    return {"sources": sources, "data_licence": ", ".join(licences)}
