"""A picture model's head, as `trainer/head_solver.py` and the commands use it."""

from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.data.sources.reading_report import listed
from p2ptrain.protocol.types import BlobId, plural
from p2ptrain.tasks.pictures import classifier, cohorts, solving, summary, trial
from p2ptrain.tasks.pictures.config import Config
from p2ptrain.tasks.pictures.features import Extractor
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import activity

MADE_UP, PATCHES = 8, 6
"""The number of made-up pictures, and the patches of colour along each side of them."""


@dataclass(frozen=True)
class PictureHead:
    """Implements `trainer._head.Head`.

    pictures: returns this member's training pictures.
    prepare: crops and normalises uint8 pictures of `side` pixels.
    ledger: knows the summaries so far; None if this one is never sent.
    """

    cfg: Config
    pictures: Callable[[], ImageFolder]
    prepare: Callable[[Tensor], Tensor]
    side: int
    ledger: Ledger | None

    def stamp(self) -> str:
        self._choose(pictures := self.pictures())  # for its warning, also if no new summary is due
        return pictures.stamp()

    def parameters(self, net: nn.Module) -> list[nn.Parameter]:
        return list(classifier.layer_of(net).parameters())

    def is_solvable(self, net: nn.Module) -> bool:
        return classifier.is_solvable(net, self.prepare(self._made_up()[:2]))

    def summarise(self, net: nn.Module) -> Generator[float, None, tuple[bytes, int] | None]:
        pictures, unusable = self.pictures(), set[int]()
        wanted, choice = self._choose(pictures)
        while True:
            found, used = yield from self._summary(net, pictures, torch.tensor(wanted, dtype=torch.int64))
            # A picture that could not be read has left, and a founder may have got company meanwhile.
            unusable |= set(wanted) - used
            before, (wanted, choice) = wanted, self._choose(pictures, unusable)
            if wanted == before:
                cohorts.store(self.ledger, choice.cohorts)
                return found and (found.encode(), int(found.counts.sum()))

    def _choose(
        self, pictures: ImageFolder, unusable: Collection[int] = ()
    ) -> tuple[list[int], cohorts.Choice]:
        """Return the numbers of the pictures that a summary may have. Tell the user of the others."""
        labels, least = pictures.labels.tolist(), self.cfg.class_min
        numbers = {key: at for at, key in reversed([*enumerate(pictures.keys)]) if at not in unusable}
        classes = {key: labels[at] for key, at in numbers.items()}
        choice, sizes = cohorts.choose(cohorts.so_far(self.ledger), classes, least), Counter(labels)
        left = [one for key, one in classes.items() if key not in choice.pictures and sizes[one] >= least]
        names = listed(self.cfg.names[one] for one in sorted(set(left)))
        warning = (
            f"your summary leaves out {plural(len(left), 'picture')} of {names}: they enter and leave it at "
            f"least {least} at a time, since the difference of two summaries would reveal fewer"
        )
        if self.ledger:
            activity.warnings["cohorts"] = warning if left else ""
        return sorted(numbers[key] for key in choice.pictures), choice

    def _summary(
        self, net: nn.Module, pictures: ImageFolder, wanted: Tensor
    ) -> Generator[float, None, tuple[summary.Summary | None, set[int]]]:
        """Also return the numbers of the pictures that are in it."""
        labels, used = pictures.labels.long(), set[int]()
        for_trial = wanted[:: 1 + len(wanted) // trial.PICTURES_MAX]
        sums, kept = summary.Sums(*_shape(net)), []
        for done, numbers, features in self.extractor(net).batches(pictures, wanted.tolist()):
            sums.add(features, labels[numbers])
            used.update(numbers[features.isfinite().all(1)].tolist())
            is_kept = torch.isin(numbers, for_trial)
            kept.append((numbers[is_kept], features[is_kept]))
            yield done
        found = sums.summary(self.cfg.class_min)
        if found and self.cfg.has_second_edition:
            numbers, features = map(torch.cat, zip(*kept, strict=True))
            groups = torch.tensor(pictures.groups)[numbers] if pictures.groups else numbers
            found = trial.with_trial(found, features, labels[numbers], groups)
        return found, used

    def extractor(self, net: nn.Module) -> Extractor:
        cfg = self.cfg
        name = f"{cfg.base} {cfg.schema} {cfg.size} {classifier.fingerprint(net)}"
        return Extractor(partial(self._features, net), name, _shape(net)[1], cfg.batch_size)

    def solve(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> dict[BlobId, str]:
        solution = self.solution(net, blobs, read)
        with torch.no_grad():
            for parameter, values in zip(self.parameters(net), solution[:2], strict=True):
                parameter.copy_(values.view(parameter.shape))
        return solution.refused

    def absent(self, net: nn.Module, summaries: Iterable[bytes]) -> tuple[str, ...]:
        present = {at for one in summaries for at in summary.decode(one, *_shape(net)).labels.tolist()}
        return tuple(name for at, name in enumerate(self.cfg.names) if present and at not in present)

    def solution(
        self, net: nn.Module, blobs: Iterable[BlobId], read: Callable[[BlobId], bytes]
    ) -> solving.Solution:
        classes, features = _shape(net)
        return solving.solve(
            blobs,
            lambda blob: summary.decode(read(blob), classes, features),
            classes,
            self.usual_features(net),
            is_fitted=self.cfg.has_second_edition,
        )

    def usual_features(self, net: nn.Module) -> Tensor:
        """Return the features of some pictures that every member has; see `solving.solve`."""
        return self._features(net, self._made_up())

    def _features(self, net: nn.Module, pixels: Tensor) -> Tensor:
        return classifier.features(net, self.prepare(pixels.to(classifier.layer_of(net).weight.device)))

    def _made_up(self) -> Tensor:
        """Return blurred patches of colour, which are the same for every member."""
        patches = torch.rand(MADE_UP, 3, PATCHES, PATCHES, generator=torch.Generator().manual_seed(0))
        return (255 * interpolate(patches, self.side, mode="bilinear")).to(torch.uint8)


def _shape(net: nn.Module) -> tuple[int, int]:
    """Return the head's classes and features."""
    classes, features = classifier.layer_of(net).weight.flatten(1).shape
    return classes, features
