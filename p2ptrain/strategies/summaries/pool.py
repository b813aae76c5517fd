"""What follows from the members' entries. Members that have the same entries come to the same result."""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from p2ptrain.coordination import comparison
from p2ptrain.coordination.comparison import Metrics, PeerMetrics
from p2ptrain.coordination.different_data.scores import Overall, weights_of
from p2ptrain.protocol.messages import PeerEvaluation, Piece
from p2ptrain.protocol.summaries import Entry, Tuned, blobs_of, name_of
from p2ptrain.protocol.types import BlobId, PeerId


class Model(NamedTuple):
    """A head that is solved from `summaries`, on tuned `weights` or else on the pretrained model."""

    summaries: tuple[BlobId, ...]
    weights: Piece | None = None

    @property
    def name(self) -> bytes:
        return name_of(self.summaries, self.weights.blob if self.weights else None)


class Pool:
    """The entries that count.

    authors: those with a summary that is not `refused`.
    base: the head on the pretrained model.
    """

    def __init__(self, entries: Iterable[Entry] = (), refused: Collection[BlobId] = ()) -> None:
        self.entries = {one.author: one for one in entries}
        self.base = Model(blobs_of(one.summary for one in self.entries.values()))
        self.authors = {
            peer: one for peer, one in self.entries.items() if one.summary and one.summary.blob not in refused
        }

    @property
    def proposal(self) -> Tuned | None:
        """The best tuned weights that an author proposes. They go when it is dropped, whoever has agreed."""
        named = [one.tuned for one in self.authors.values() if one.tuned and one.tuned.rank]
        return max(named, key=lambda one: (one.rank, one.weights.blob, one.weights.size_bytes), default=None)

    def agreeing(self) -> dict[PeerId, Tuned]:
        """Return the authors that name the proposed weights."""
        proposal = self.proposal
        named = {peer: one.tuned for peer, one in self.authors.items() if one.tuned}
        return {peer: one for peer, one in named.items() if proposal and one.weights == proposal.weights}

    @property
    def tuned(self) -> Model | None:
        """The head on the proposed weights, once every author has summarised with them."""
        proposal = self.proposal
        summaries = [one.summary for one in self.agreeing().values() if one.summary]
        if proposal is None or len(summaries) < len(self.authors):
            return None
        return Model(blobs_of(summaries), proposal.weights)

    def peer_metrics(self, model: Model) -> PeerMetrics:
        """Return what the authors have measured for a model on their held-out examples."""
        name = model.name
        given = {peer: evaluation_in(one, model) for peer, one in self.authors.items()}
        return {
            peer: Metrics(one.loss, one.accuracy)
            for peer, one in given.items()
            if one and one.weights == name
        }

    def overall(self, model: Model) -> Overall | None:
        if not (peer_metrics := self.peer_metrics(model)):
            return None
        mean = comparison.mean(
            peer_metrics, weights_of({peer: one.examples for peer, one in self.authors.items()})
        )
        return Overall(mean.loss, mean.accuracy, len(peer_metrics), 0, len(self.authors) - len(peer_metrics))

    def lacking(self) -> list[PeerId]:
        """Return the authors without whom the tuned model cannot be compared with the base, sorted."""
        tuned, agreeing = self.tuned, self.agreeing()
        if tuned is not None:
            on_base = self.peer_metrics(self.base)
            done = [peer for peer in self.peer_metrics(tuned) if peer in on_base]
        elif len(agreeing) == len(self.authors):
            done = [peer for peer, one in agreeing.items() if one.summary]
        else:
            done = list(agreeing)
        return sorted(peer for peer in self.authors if peer not in done)

    @property
    def result(self) -> Model:
        """The better model. A classifier's loss rises with its confidence, so the loss only breaks a tie."""
        tuned = self.tuned
        if tuned is None or self.lacking():
            return self.base

        def merit(model: Model) -> tuple[float, float]:
            overall = self.overall(model)
            assert overall is not None
            return overall.accuracy or 0.0, -overall.loss

        return max(self.base, tuned, key=merit)


def evaluation_in(entry: Entry, model: Model) -> PeerEvaluation | None:
    """Return an entry's last verdict on that kind of model. It may be on other summaries."""
    if model.weights is None:
        return entry.verdict
    return entry.tuned.verdict if entry.tuned else None
