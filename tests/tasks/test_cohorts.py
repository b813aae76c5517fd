"""No sum or difference of a member's summaries is of fewer pictures than a class needs."""

import shutil
from collections import Counter
from random import Random

import msgspec
import pytest
import safetensors.torch
import torch
from hypothesis import given
from hypothesis import strategies as st

from lab.own_files import own_cache, write_resnet  # noqa: F401
from p2ptrain.data.sources.ledger import Ledger
from p2ptrain.tasks.pictures import cohorts, index
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.pictures.reading import ImageFolder
from p2ptrain.trainer import activity, swarm_files
from p2ptrain.trainer.data import folders
from tests.cli.computers import succeeds
from tests.daemon.conftest import home, homes  # noqa: F401
from tests.tasks.changing_files import scene

CHANGES = st.dictionaries(st.integers(0, 40), st.sampled_from([None, 0, 0, 1, 2]), max_size=25)
"""Pictures with their new classes. None deletes one."""


@given(st.lists(CHANGES, max_size=10), st.integers(1, 4))
def test_whatever_changes_pictures_are_only_ever_told_apart_in_batches(changes, least):
    classes, known, summaries = {}, [], []
    for change in changes:
        classes = {key: one for key, one in (classes | change).items() if one is not None}
        chosen, known = cohorts.choose(known, classes, least)
        assert cohorts.choose(known, classes, least).pictures == chosen
        assert chosen == set(classes) if least == 1 else chosen <= set(classes)
        summaries.append({key: classes[key] for key in chosen})
    alike = Counter(tuple(one.get(key) for one in summaries) for key in set().union(*summaries))
    assert min(alike.values(), default=least) >= least


@given(st.lists(st.integers(0, 5), max_size=20))
def test_added_pictures_cost_none_and_wait_only_while_they_are_few(counts):
    known, total = [], 0
    for count in counts:
        chosen, known = cohorts.choose(known, dict.fromkeys(range(total := total + count), 0), 3)
        assert total - 3 < len(chosen)


class Owner:
    """Has 30 training pictures of cats and of owls, in folders that name their split."""

    def __init__(self, tmp_path):
        self.root, self._random = tmp_path / "photos", Random(0)
        for kind in ("cats", "owls"):
            for split, count in (("train", 30), ("val", 2), ("test", 2)):
                self.add(count, f"{split}/{kind}")
        folders.set_user_data(str(self.root))
        self.settings = {"model": str(write_resnet(tmp_path / "resnet")), "size": 32, "head": "solved"}

    def add(self, count, place="train/cats"):
        (self.root / place).mkdir(parents=True, exist_ok=True)
        for number in (self._random.randrange(10**9) for _ in range(count)):
            scene(number, 40).save(self.root / place / f"{number}.png")

    def cats(self):
        return sorted((self.root / "train" / "cats").iterdir())

    def summary(self):
        index._build_index.cache_clear()  # as in a new process
        self.settings = pictures_task.task.completed(self.settings)
        cfg = pictures_task.task.configure(self.settings)
        reading = pictures_task.head(cfg).summarise(pictures_task.model(cfg).eval())
        try:
            while True:
                next(reading)
        except StopIteration as end:
            return safetensors.torch.load(end.value[0])

    def counts(self):
        return self.summary()["counts"].tolist()


@pytest.fixture
def owner(tmp_path):
    swarm_files.use(tmp_path / "files")
    return Owner(tmp_path)


def test_new_pictures_leave_no_trace_until_they_are_three(owner):
    first = owner.summary()
    for waiting in (1, 2):
        owner.add(1)
        shutil.copy(owner.cats()[0], owner.cats()[0].with_name(f"z copy {waiting}.png"))
        assert all(torch.allclose(one, first[name], atol=1e-5) for name, one in owner.summary().items())
        assert f"leaves out {waiting} picture" in activity.warnings["cohorts"]
    owner.add(1)
    assert (owner.counts(), activity.warnings["cohorts"]) == ([33, 30], "")


@pytest.mark.parametrize("change", ["deleted", "moved", "unreadable"])
def test_a_picture_that_goes_takes_two_with_it_and_brings_them_back(owner, monkeypatch, change):
    assert owner.counts() == [30, 30]
    cat = owner.cats()[0]
    elsewhere = owner.root / "train" / "owls" / cat.name if change == "moved" else owner.root.parent / "aside"
    with monkeypatch.context() as patch:
        if change == "unreadable":
            cat.touch()  # or its features would be cached
            read = ImageFolder.read
            patch.setattr(ImageFolder, "read", lambda it, at: None if it._files[at] == cat else read(it, at))
        else:
            cat.rename(elsewhere)
        assert owner.counts() == [27, 30]
    if change != "unreadable":
        elsewhere.rename(cat)
    assert owner.counts() == [30, 30]


@pytest.mark.parametrize(
    ("change", "counts"), [("none", [30, 30]), ("added", [30, 30]), ("deleted", [27, 28])]
)
def test_a_ledger_without_cohorts_knows_what_was_summarised(owner, change, counts):
    owner.summary()
    with Ledger.of_swarm("pictures").changing() as entries:
        entries.cohorts = msgspec.UNSET
    assert b"cohorts" not in Ledger.of_swarm("pictures").file.read_bytes()
    owner.add(change == "added")
    if change == "deleted":
        owner.cats()[0].unlink()
    assert owner.counts() == counts


def test_a_founder_loses_no_picture_until_others_may_come(home, tmp_path):  # noqa: F811
    owner = Owner(tmp_path)
    home.found(
        "--data",
        owner.root,
        *(f"--set={name}={one}" for name, one in owner.settings.items()),
        task="pictures",
    )
    owner.settings = home.folder.manifest().task_config
    swarm_files.use(home.folder.files)
    assert owner.counts() == [30, 30]
    owner.add(1)
    assert owner.counts() == [31, 30]
    succeeds(home, "invite")
    owner.add(1)
    assert owner.counts() == [31, 30]
