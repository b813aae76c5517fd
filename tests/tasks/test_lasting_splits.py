"""An example keeps its split when others are added, removed, renamed or reordered."""

import json
import re
from random import Random

import pytest
import torch
from PIL import Image

from lab.own_files import own_cache, write_table  # noqa: F401
from lab.tasks import details
from lab.tasks.language_models import CHATML, save_model, talk, write_records
from p2ptrain.data import reader, vocabulary
from p2ptrain.data.personal import replacing, rules
from p2ptrain.data.sources.splits import SPLITS
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import swarm_files
from p2ptrain.trainer.data import folders


@pytest.fixture(params=[True, False], ids=["with a ledger", "as a first reading"])
def remembers(request):
    """Without its ledger each kind of data must fail, or the changes would be too gentle to test it."""
    return request.param


class Member:
    """Reads a member's files with the settings that their first state has given."""

    def __init__(self, tmp_path, module, path, **settings):
        self.files = tmp_path / "files"
        swarm_files.use(self.files)
        folders.set_user_data(str(path))
        self.module = module
        self.cfg = module.task.configure(module.task.completed(settings))

    def forget(self):
        for file in self.files.glob(f"{swarm_files.LEDGER_PREFIX}*"):
            file.unlink()

    def data(self, split):
        return self.module.data(self.cfg, split)


def moved(before, after):
    return [one for one in before.keys() & after.keys() if before[one] != after[one]]


def stay_through(member, read, changes, remembers):
    """Apply the changes in turn, check that nothing moves, and return the last splits."""
    seen, movers = read(), []
    for change in changes:
        change()
        if not remembers:
            member.forget()
        now = read()
        movers += moved(seen, now)
        assert set(now.values()) == set(SPLITS)
        seen |= now
    assert bool(movers) != remembers, movers
    return now


# -- pictures ------------------------------------------------------------------------------------------


def photo(file, seed, side=4):
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.frombytes("RGB", (side, side), Random(seed).randbytes(3 * side * side)).save(file)


def album(root, counts):
    for kind, count in counts.items():
        for at in range(count):
            photo(root / kind / f"IMG_{at:03}.png", f"{kind}{at}", side=4 if at % 9 else 180)
    return root


def splits_of_photos(member):
    return {file.read_bytes(): split for split in SPLITS for file in member.data(split)._files}


def test_photos_stay(tmp_path, remembers):
    root = album(tmp_path / "photos", {"cats": 30, "dogs": 30})
    member = Member(tmp_path, pictures_task, root, size=16)

    def rename():
        for file in list(root.glob("*/*")):
            file.rename(file.with_stem(file.stem[::-1]))

    def add():
        for at in range(40):
            photo(root / "cats" / f"DSC_{at}.png", at)

    changes = add, (root / "dogs" / "IMG_000.png").unlink, rename
    last = stay_through(member, lambda: splits_of_photos(member), changes, remembers)
    assert 70 < list(last.values()).count("train") < 85


def test_a_class_that_grows_from_one_photo_gets_held_out_ones(tmp_path):
    root = album(tmp_path / "photos", {"cats": 12, "owls": 1})
    member = Member(tmp_path, pictures_task, root, size=16)
    first = (root / "owls" / "IMG_000.png").read_bytes()
    for name in ("A", "B"):  # by position, the first would be trained on and the old one tested
        photo(root / "owls" / f"{name}.png", name)
    assert splits_of_photos(member)[first] == "train"
    assert all(1 in member.data(split).labels for split in SPLITS)


def test_a_member_that_deletes_all_test_photos_is_told(tmp_path, capsys):
    member = Member(tmp_path, pictures_task, album(tmp_path / "photos", {"cats": 12, "dogs": 12}), size=16)
    for file in member.data("test")._files:
        file.unlink()
    assert len(member.data("test"))
    assert "the scores are too good" in capsys.readouterr().err


def test_a_folder_called_test_overrules_the_ledger(tmp_path):
    root = tmp_path / "photos"
    album(root / "train", {"cats": 12, "dogs": 12})
    member = Member(tmp_path, pictures_task, root, size=16)
    validation = member.data("validation")._files
    photo(root / "test" / "cats" / "new.png", "new")
    assert member.data("test")._files == [root / "test" / "cats" / "new.png"]
    assert member.data("validation")._files == validation


def test_a_damaged_ledger_is_named(tmp_path, capsys):
    root = album(tmp_path / "photos", {"cats": 12, "dogs": 12})
    member = Member(tmp_path, pictures_task, root, size=16)
    (ledger,) = member.files.glob(f"{swarm_files.LEDGER_PREFIX}*")
    ledger.write_bytes(ledger.read_bytes()[:40])
    photo(root / "cats" / "new.png", "new")
    assert len(member.data("train"))
    assert f"{ledger} is damaged" in capsys.readouterr().err


# -- tables --------------------------------------------------------------------------------------------


def rows(numbers):
    return [[*(f"{Random(f'{name}{one}').random():.6f}" for name in "xy"), "ab"[one % 2]] for one in numbers]


def examples_of(member):
    return {split: [repr(one) for one in zip(*member.data(split).tensors, strict=True)] for split in SPLITS}


def test_rows_stay(tmp_path, remembers):
    def write(numbers):
        return write_table(tmp_path / "a.csv", [["x", "y", "kind"], *rows(numbers)])

    member = Member(tmp_path, table_task, write(range(200)), target="kind")
    shuffled = Random(0).sample(range(-100, 200), 300)
    changes = [lambda one=one: write(one) for one in (range(-100, 200), shuffled, shuffled[50:], range(200))]

    def read():
        return {one: split for split, found in examples_of(member).items() for one in found}

    stay_through(member, read, changes, remembers)


def test_a_table_of_few_kinds_of_rows_keeps_its_test_when_it_is_sorted(tmp_path):
    draw = Random(0).choice
    body = [[draw("mf"), draw("xyz"), draw("ab")] for _ in range(300)]
    file = write_table(tmp_path / "a.csv", [["sex", "port", "kind"], *body])
    member = Member(tmp_path, table_task, file, target="kind")
    before = sorted(examples_of(member)["test"])
    write_table(file, [["sex", "port", "kind"], *sorted(body)])
    assert sorted(examples_of(member)["test"]) == before
    assert len(before) == pytest.approx(30, abs=3)


# -- texts ---------------------------------------------------------------------------------------------

WORD = re.compile(r"<(-?\d+)>")


def lines(numbers):
    """Return a text in which every line can be recognised."""
    return "".join(f"{Random(one).choice(['the cat', 'our dog'])} sees <{one}> today.\n" for one in numbers)


def splits_of_lines(member):
    """Return the split of each line whose number is whole. A line must be in only one."""
    tokenizer = vocabulary.text_encoder(member.cfg).tokenizer
    found = {}
    for split in SPLITS:
        windows = member.data(split)
        tokens = torch.cat([torch.from_numpy(windows._block(at)) for at in range(windows._blocks)])
        numbers = WORD.findall(tokenizer.decode(tokens.tolist(), skip_special_tokens=False))
        found |= dict.fromkeys(numbers, split)
    return found


def text_member(tmp_path, path):
    return Member(tmp_path, text, path, size="140k")


def test_a_growing_text_stays(tmp_path, remembers):
    file = tmp_path / "a.txt"
    file.write_text(lines(range(3000)))
    member = text_member(tmp_path, file)
    states = range(4000), range(-500, 4000), range(9000)
    changes = [lambda one=one: file.write_text(lines(one)) for one in states]
    last = stay_through(member, lambda: splits_of_lines(member), changes, remembers)
    assert sum(last.get(str(one)) == "train" for one in range(4000, 9000)) > 4400


def test_a_text_that_is_cut_into_chapters_holds_out_nothing_that_was_trained_on(tmp_path):
    root = tmp_path / "book"
    root.mkdir()
    (root / "all.txt").write_text(lines(range(3000)))
    member = text_member(tmp_path, root)
    before = splits_of_lines(member)
    (root / "all.txt").unlink()
    for at in range(10):
        (root / f"{9 - at}.txt").write_text(lines(range(300 * at, 300 * at + 300)))
    after = splits_of_lines(member)
    assert {after[one] for one in moved(before, after)} <= {"train"}  # a passage that a cut has halved
    assert set(after.values()) == set(SPLITS)


def test_records_stay_and_new_ones_are_held_out_too(tmp_path, remembers):
    """Their lots keep them in place even without a ledger."""

    def write(numbers):
        records = (json.dumps({"text": lines([one])}) + "\n" for one in numbers)
        (tmp_path / "a.jsonl").write_text("".join(records))
        return tmp_path / "a.jsonl"

    member = text_member(tmp_path, write(range(400)))
    shuffled = Random(0).sample(range(-400, 400), 800)
    changes = [lambda one=one: write(one) for one in (range(-400, 400), shuffled[100:], shuffled)]
    changes = changes if remembers else [lambda one=one: (one(), member.forget()) for one in changes]
    last = stay_through(member, lambda: splits_of_lines(member), changes, True)
    assert 10 < sum(last.get(str(one)) == "test" for one in range(-400, 0)) < 30


@pytest.mark.parametrize("edition", [4, 5], ids=["by position", "by lot"])
def test_conversations_stay(tmp_path, remembers, edition):
    def write(numbers):
        return write_records(
            tmp_path / "a.jsonl", [{"messages": talk("Who?", lines([one]))} for one in numbers]
        )

    model = save_model(tmp_path / "m", template=CHATML)
    member = Member(tmp_path, text, write(range(100)), model=model, reader=edition)

    def read():
        found = {split: member.data(split) for split in SPLITS}
        return {
            tuple(examples[at]["input_ids"].tolist()): split
            for split, examples in found.items()
            for at in range(len(examples))
        }

    changes = [lambda: write(range(-60, 100)), lambda: write(Random(0).sample(range(-60, 100), 140))]
    if edition == 5 and not remembers:  # a lot needs no ledger
        changes = [lambda change=change: (change(), member.forget()) for change in changes]
    stay_through(member, read, changes, remembers or edition == 5)


@pytest.mark.parametrize("every", [7, 10_000], ids=["many details", "one detail"])
@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "chats.jsonl"])
def test_newer_finders_read_the_text_again_and_hold_out_nothing_trained(tmp_path, monkeypatch, name, every):
    texts = [lines([one]) + f"password: kT3x9Qw{one}\n" * (one % every == 0) for one in range(1500)]
    settings = {"size": "140k"}
    if name == "a.txt":
        (tmp_path / name).write_text("".join(texts))
    elif name == "a.jsonl":
        write_records(tmp_path / name, [{"text": one} for one in texts])
    else:
        write_records(tmp_path / name, [{"messages": talk("Who?", one)} for one in texts[:300]])
        settings = {"model": save_model(tmp_path / "m", template=CHATML)}
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / rules.FILE).write_text('{"details":true,"words":[]}')

    def read():
        tokenizer = vocabulary.text_encoder(member.cfg).tokenizer
        found = {}
        for split, data in zip(SPLITS, map(member.data, SPLITS), strict=True):
            if name == "chats.jsonl":
                pieces = [data[at]["input_ids"] for at in range(len(data))]
            else:
                pieces = map(data._block, range(data._blocks))
            found[split] = "".join(tokenizer.decode(one.tolist()) for one in pieces)
        return {one: split for split in SPLITS for one in WORD.findall(found[split])}, "".join(found.values())

    with monkeypatch.context() as release:
        release.setattr(rules.Rules, "__repr__", lambda _: "Rules(details=True, words=())")  # as in 0.5.0
        release.delitem(replacing.FINDERS, replacing.KEY)
        member = Member(tmp_path, text, tmp_path / name, **settings)
        before, seen = read()
        assert "kT3x9Qw" in seen
    after, seen = read()
    assert "kT3x9Qw" not in seen
    assert all(before[one] != "train" for one in moved(before, after))
    assert sum(one == "test" for one in after.values()) > sum(one == "test" for one in before.values()) / 2


def test_two_swarms_on_one_file_keep_their_own_splits(tmp_path):
    file = tmp_path / "a.txt"
    file.write_text(lines(range(3000)))
    older = text_member(tmp_path / "older", file)
    before = splits_of_lines(older)
    file.write_text(lines(range(5000)))
    newer = splits_of_lines(text_member(tmp_path / "newer", file))
    swarm_files.use(older.files)
    assert not moved(before, splits_of_lines(older))
    assert moved(before, newer)


@pytest.mark.parametrize("words", [(), ("Ruiz",)], ids=["no own words", "a part of a name"])
@pytest.mark.parametrize("name", ["result.json", "a.jsonl", "a.txt"])
def test_held_out_text_stays_exactly_that_when_senders_and_accounts_are_replaced(
    tmp_path, monkeypatch, name, words
):
    """The messages are too short to be recognised by their shingles."""
    random = Random(0)
    said = [f"m{at}x" + f" {details.card(random)}" * (at % 3 == 0) for at in range(6000)]
    if name == "result.json":
        messages = [{"from": random.choice(["Ana Ruiz", "Ben"]), "text": one} for one in said]
        (tmp_path / name).write_text(json.dumps({"messages": messages}))
    elif name == "a.jsonl":
        write_records(tmp_path / name, [{"text": one} for one in said])
    else:
        (tmp_path / name).write_text("\n".join(said))
    (tmp_path / "files").mkdir()

    def read(**chosen):
        (tmp_path / "files" / rules.FILE).write_text(json.dumps({"words": words} | chosen))
        texts = dict(zip(SPLITS, reader._texts(reader._own(member.cfg)).values(), strict=True))
        texts = {split: one.file.read_text() for split, one in texts.items()}
        return {split: re.findall(r"m\d+x", one) for split, one in texts.items()}, "".join(texts.values())

    with monkeypatch.context() as release:
        release.setattr(rules, "VERSION", 2)
        release.delitem(replacing.FINDERS, replacing.ACCOUNT)
        (tmp_path / "files" / rules.FILE).write_text(json.dumps({"details": True, "words": words}))
        member = Member(tmp_path, text, tmp_path / name, size="140k")
        before, seen = read(details=True)
        assert (said[0] in seen, "Ben" in seen) == (True, name == "result.json")
    after, seen = read(details=True, secret="mine")
    assert after == before
    assert not re.search(r"Ben|Ana|\d{15}", seen)
    assert read(details=True, secret="mine")[0] == before
    assert not member.data("test").caveats


def test_a_chat_keeps_its_held_out_text_when_its_senders_get_their_names_back(tmp_path):
    messages = [{"from": ("Ana", "Ben")[at % 2], "text": f"m{at}x"} for at in range(20_000)]
    (tmp_path / "result.json").write_text(json.dumps({"messages": messages}))
    (tmp_path / "files").mkdir()
    (tmp_path / "files" / rules.FILE).write_text(json.dumps({"details": True, "secret": "mine"}))
    member, found = Member(tmp_path, text, tmp_path / "result.json", size="140k"), []
    for replaces in (True, False):
        (tmp_path / "files" / rules.FILE).write_text(json.dumps({"details": replaces, "secret": "mine"}))
        tested = reader._texts(reader._own(member.cfg))["test"].file.read_text()
        found.append(re.findall(r"m\d+x", tested))
        assert ("Ben" in tested) != replaces
    assert found[0] == found[1]


def test_short_conversations_keep_their_splits_when_their_accounts_are_replaced(tmp_path):
    random = Random(0)
    chats = [{"messages": talk(f"m{at}x {details.bank_account(random)}", "ok")} for at in range(400)]
    write_records(tmp_path / "chats.jsonl", chats)
    member = Member(
        tmp_path, text, tmp_path / "chats.jsonl", model=save_model(tmp_path / "m", template=CHATML)
    )
    tokenizer = vocabulary.text_encoder(member.cfg).tokenizer

    def read():
        found = [[tokenizer.decode(one["input_ids"].tolist()) for one in member.data(at)] for at in SPLITS]
        return [re.findall(r"m\d+x", "".join(one)) for one in found], "[account]" in found[-1][0]

    before, _ = read()
    (member.files / rules.FILE).write_text('{"details":true}')
    assert read() == read() == (before, True)
