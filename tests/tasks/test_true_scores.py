"""Whatever happens to files with random labels, the test score stays at chance or is marked.

Most tests here learn by heart: they note which examples training has seen. No model can do better, so
if no test example is among those, every model's score is at chance.
"""

import shutil
from random import Random

import msgspec
import numpy as np
import pytest
import torch

from lab.own_files import own_cache  # noqa: F401
from p2ptrain.data.sources import ledger
from p2ptrain.protocol.scorecard import TOO_GOOD
from p2ptrain.tasks.pictures import index
from p2ptrain.trainer import data_record, swarm_files
from p2ptrain.trainer.data import folders
from tests.tasks.changing_files import Chats, Documents, Pictures, Table, Text

KINDS = pytest.mark.parametrize("kind", [Table, Pictures, Text, Documents, Chats])


class Member:
    """Has a swarm's folder, reads its files as a new trainer does, and remembers what it has trained on."""

    DAMAGES = "empty", "flip_a_bit", "lose_the_ledger", "lose_both", "roll_back", "restore", "lose_the_cache"

    def __init__(self, tmp_path, kind, seed=0, **settings):
        self.rng, self.trained, self.backups = Random(seed), set(), []
        self.files = kind(tmp_path, self.rng)
        self.folder, self.cache = tmp_path / "swarm", tmp_path / "cache"
        (self.folder / "checkpoint").mkdir(parents=True)
        swarm_files.use(self.folder / "files")
        self.files.write()
        folders.set_user_data(str(self.files.path))
        self.task = kind.module.task
        self.cfg = self.task.configure(self.task.completed(self.files.settings() | settings))

    def data(self, split):
        return self.task.data(self.cfg, split)

    def numbers(self, split):
        return self.files.numbers_in(self.cfg, self.data(split))

    def train(self):
        index._build_index.cache_clear()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(swarm_files, "ask_daemon", print)
            self.trained |= self.numbers("train")
        data_record.write(self.folder / "checkpoint", data_record.DataRecord())
        (self.folder / "result").touch()
        self.backups.append({one: one.read_bytes() for one in self.ledgers()})

    def change(self, *changes):
        for name in changes:
            getattr(self if name in self.DAMAGES else self.files, name)()
        self.files.write()
        self.train()

    @property
    def is_marked(self):
        return any(TOO_GOOD in one for one in self.data("test").caveats)

    @property
    def is_true(self):
        return not self.trained & (self.numbers("test") | self.numbers("validation"))

    def ledgers(self):
        return list(self.folder.glob(f"files/{swarm_files.LEDGER_PREFIX}*"))

    def empty(self):
        for one in self.ledgers():
            one.write_bytes(b"")

    def flip_a_bit(self):
        for one in (one for one in self.ledgers() if one.stat().st_size):
            content = bytearray(one.read_bytes())
            content[self.rng.randrange(len(content))] ^= 1 << self.rng.randrange(8)
            one.write_bytes(content)

    def lose_the_ledger(self):
        for one in self.ledgers():
            one.unlink()

    def lose_both(self):
        self.lose_the_ledger()
        for one in self.folder.glob(f"checkpoint/{swarm_files.COPY_PREFIX}*"):
            one.unlink()

    def roll_back(self):
        for one, content in self.rng.choice(self.backups).items():
            one.write_bytes(content)

    def restore(self):
        """A backup has a ledger and no checkpoint. The weights come back from other members."""
        self.roll_back()
        for one in [*self.folder.glob("checkpoint/*"), *self.folder.glob("result")]:
            one.unlink()

    def lose_the_cache(self):
        for name in ("tables", "pictures"):
            for one in self.cache.rglob(name):
                shutil.rmtree(one)


def play(tmp_path, kind, seed):
    """Make a random series of changes, and return after how many of them the score was not marked."""
    member, done, unmarked = Member(tmp_path, kind, seed), [], 0
    member.train()
    for _ in range(4):
        done.append(member.rng.sample(kind.CHANGES, member.rng.randint(1, 2)))
        if member.rng.random() < 0.4:
            done[-1].append(member.rng.choice(Member.DAMAGES))
        member.change(*done[-1])
        assert member.is_marked or member.is_true, f"seed {seed}, after {done}"
        unmarked += not member.is_marked
    return unmarked


@KINDS
@pytest.mark.parametrize("seed", range(2))
def test_after_random_changes_a_score_is_true_or_marked(tmp_path, kind, seed):
    play(tmp_path, kind, seed)


@KINDS
def test_adding_files_marks_nothing(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    before = member.numbers("test")
    for change in ("add", "add_edited_copies", "add"):
        member.change(change)
        assert member.is_true
        assert not member.data("test").caveats
    assert before <= member.numbers("test")


@KINDS
def test_a_small_edit_of_everything_keeps_the_true_score_without_the_ledger_too(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    before = member.numbers("test")
    member.files.items = [(number, kind.EDITS[0](one)) for number, one in member.files.items]
    member.change("empty", "add")
    assert member.is_true
    assert not member.is_marked
    assert len(member.numbers("test") & before) >= 0.8 * len(before)


@KINDS
def test_without_any_ledger_the_score_stays_marked(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    for change in ("lose_both", "add"):
        member.change(change)
        (caveat,) = member.data("test").caveats
        assert "damaged or missing" in caveat
        assert "evaluate --data" in caveat


@pytest.mark.parametrize("kind", [Table, Pictures])
def test_a_network_that_knows_its_random_labels_stays_at_chance(tmp_path, kind):
    member = Member(tmp_path, kind, **({"dropout": 0.0} if kind is Table else {}))
    member.train()
    torch.manual_seed(0)
    net = member.task.model(member.cfg)

    def whole(split):
        examples = member.data(split)
        batch = torch.utils.data.default_collate([examples[at] for at in range(len(examples))])
        return member.task.prepared(member.cfg, batch, False)

    def share_right(*splits):
        inputs, labels = map(torch.cat, zip(*map(whole, splits), strict=True))
        return float((net(inputs).argmax(1) == labels).float().mean())

    optimizer, (inputs, labels) = torch.optim.Adam(net.parameters(), 0.01), whole("train")
    for _ in range(60):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(net(inputs), labels).backward()
        optimizer.step()
    net.eval()
    assert share_right("train") > 0.9
    member.files.items = [(number, kind.EDITS[1](one)) for number, one in member.files.items]
    for changes in (["reorder"], ["encode_anew", "flip_a_bit"], ["add", "go_back", "reorder"]):
        member.change(*changes)
        assert share_right("train") > 0.8
        assert share_right("validation", "test") < 0.55
        assert not member.is_marked


@KINDS
def test_files_can_be_replaced_until_training_begins(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.data("test")
    member.files.items.clear()
    member.files.add(kind.COUNT)
    member.change()
    assert member.is_true
    assert not member.data("test").caveats


@pytest.mark.parametrize("kind", [Table, Pictures, Chats])
def test_what_appears_after_a_trained_example_has_gone_is_not_held_out(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    before = member.numbers("test")
    gone = min(member.trained)
    member.files.items = [one for one in member.files.items if one[0] != gone]
    member.change()
    member.files.add(kind.COUNT)
    member.change()
    assert member.numbers("test") == before
    assert not member.is_marked


@pytest.mark.parametrize("is_copy", [False, True], ids=["another text", "an edited copy"])
def test_a_text_from_another_path_is_held_out_unless_it_is_a_copy(tmp_path, is_copy):
    member = Member(tmp_path, Text)
    member.train()
    if is_copy:
        member.files.items = [(n, one.upper()) for n, one in member.files.items if n in member.trained]
    else:
        member.files.items.clear()
        member.files.add(Text.COUNT)
    member.files.path = tmp_path / "next.txt"
    folders.set_user_data(str(member.files.path))
    member.change()
    assert member.is_marked == is_copy
    assert member.is_true != is_copy


def test_trained_photos_do_not_count_in_a_folder_called_test(tmp_path):
    member = Member(tmp_path, Pictures)
    member.train()
    root, trained, tested = member.files.path, member.data("train")._files, member.data("test")._files
    for file in list(root.glob("*/*")):
        moved = root / ("test" if file in (*trained[:9], *tested) else "train") / file.relative_to(root)
        moved.parent.mkdir(parents=True, exist_ok=True)
        file.rename(moved)
    assert {one.name for one in member.data("test")._files} == {one.name for one in tested}


@pytest.mark.parametrize("kind", [Table, Pictures])
def test_scoring_other_files_changes_no_ledger_and_names_trained_examples(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    ledger.only_consult(member.folder / "files", member.folder / "checkpoint")
    member.files.add()
    member.files.write()
    member.data("test")
    assert member.data("all").caveats == (
        f"{TOO_GOOD}: {len(member.trained)} of these examples were trained on",
    )
    assert {one: one.read_bytes() for one in member.ledgers()} == member.backups[-1]


@KINDS
def test_a_ledger_of_the_last_release_keeps_its_splits_and_learns_the_rest(tmp_path, kind):
    member = Member(tmp_path, kind)
    member.train()
    before = member.numbers("test")
    member.lose_both()
    for file, content in member.backups[-1].items():
        stored = msgspec.msgpack.decode(content)
        stored["passages"] = [one[:4] for one in stored["passages"]]
        released = {name: stored[name] for name in ("table", "passages", "origin", "latest", "name")}
        file.write_bytes(msgspec.msgpack.encode(released))
    member.change("reorder")
    assert member.numbers("test") == before or kind is Text  # its passages are gone
    assert member.is_true or (kind is Text and member.is_marked)
    assert all(msgspec.msgpack.decode(one.read_bytes())["checksum"] for one in member.ledgers())
    assert len(list(member.folder.glob(f"checkpoint/{swarm_files.COPY_PREFIX}*"))) == len(member.ledgers())


def test_a_table_that_grows_until_its_rows_repeat_keeps_its_splits(tmp_path):
    class Coarse(Table):
        COUNT, COLUMNS = 60, 2

        def content(self, number):
            return np.random.default_rng(number).integers(0, 15, 2).astype(float).tolist()

    member = Member(tmp_path, Coarse)
    member.train()
    before = set(map(repr, member.data("test").tensors[0]))
    member.files.add(600)
    member.change()
    assert not member.data("test").caveats
    assert before <= set(map(repr, member.data("test").tensors[0]))


def test_a_held_out_photo_that_its_owner_has_trained_on_is_not_held_out_again(tmp_path):
    member = Member(tmp_path, Pictures)
    member.train()
    root, tested = member.files.path, member.data("test")._files
    chosen = member.data("validation")._files
    for file in list(root.glob("*/*")):
        moved = root / ("test" if file in chosen else "train") / file.relative_to(root)
        moved.parent.mkdir(parents=True, exist_ok=True)
        file.rename(moved)
    assert {one.name for one in tested} & {one.name for one in member.data("train")._files}
    member.change()  # which brings back the first layout
    assert member.is_marked
