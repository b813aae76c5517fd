"""What the setting `edition` of a GPT from scratch means.

It says what stored weights are, so a swarm's never changes.
Tables and pictures number their editions by themselves, in their `config.py`.
"""

from dataclasses import dataclass

NEWEST = 3


@dataclass(frozen=True)
class Edition:
    number: int = 1

    @property
    def normalises_queries(self) -> bool:
        """Queries and keys are normalised, as in Qwen3."""
        return self.number >= 2

    @property
    def has_quick_muon(self) -> bool:
        """See `Muon.is_quick`."""
        return self.number >= 2

    @property
    def batch_follows_size(self) -> bool:
        return self.number >= 2

    @property
    def alternates_signs(self) -> bool:
        """See `Llama.alternate_signs`."""
        return self.number >= 3

    @property
    def decays_hidden_weights(self) -> bool:
        """See `optimizer.HIDDEN_DECAY`."""
        return self.number >= 3

    @property
    def has_group_schedule(self) -> bool:
        """See `learning_rate.group_factor`. The schedule also ends at a lower rate."""
        return self.number >= 3


def of_config(cfg: object) -> Edition:
    """Return the edition of any task's settings. A task that is no GPT has the first."""
    found = getattr(cfg, "gpt_edition", None)
    return found if isinstance(found, Edition) else Edition()
