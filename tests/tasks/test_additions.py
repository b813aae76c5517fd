"""What a member's files have and the founder's lack is added to the model, or named."""

import base64
import zlib

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from lab.own_files import customers, other_customers, own_cache, story, write_pictures, write_table
from p2ptrain.data.additions import PREFIX, Additions, NewClassesError, read_request
from p2ptrain.data.table_schema import ColumnSpec
from p2ptrain.models.carry_over import carry_over
from p2ptrain.protocol.effects import Train
from p2ptrain.protocol.errors import ConfigError
from p2ptrain.protocol.manifest import Manifest
from p2ptrain.sim.torch_learner import TorchLearner
from p2ptrain.tasks import text
from p2ptrain.tasks.pictures import task as pictures_task
from p2ptrain.tasks.table import task as table_task
from p2ptrain.trainer import activity
from p2ptrain.trainer.data import folders

pytestmark = pytest.mark.usefixtures(own_cache.__name__)


@pytest.fixture
def use(monkeypatch):
    monkeypatch.setattr(activity, "warnings", {})
    return lambda path: monkeypatch.setenv(folders.OWN_VARIABLE, str(path))


@pytest.fixture
def founded(tmp_path, use):
    use(write_table(tmp_path / "founder.csv"))
    return table_task.task.completed({"target": "churned"})


def warning():
    return "".join(activity.warnings.values())


def test_a_request_names_what_is_new_but_nothing_rare(tmp_path, use, founded):
    use(write_table(tmp_path / "friend.csv", other_customers(label="Paused")))
    found = table_task.task.commands.additions(table_task.task.configure(founded))
    assert found.classes == ("Paused",)
    assert found.categories == {"Plan": ("Gold",)}
    assert [one.name for one in found.columns] == ["calls"]
    assert read_request(found.command) == found


def test_a_member_is_told_what_the_model_does_not_see(tmp_path, use, founded):
    use(write_table(tmp_path / "friend.csv", other_customers()))
    for _start in range(2):
        activity.warnings.clear()
        table_task.data(table_task.task.configure(founded), "train")
        assert "the categories Gold" in warning()
        assert "the column `calls`" in warning()


def test_another_unit_is_noticed_and_a_like_table_is_not(tmp_path, use, founded):
    head, *rows = customers(300)
    use(write_table(tmp_path / "alike.csv", [head, *rows]))
    table_task.data(table_task.task.configure(founded), "train")
    assert not warning()
    use(
        write_table(
            tmp_path / "cents.csv", [head, *([cell.replace(".", "") for cell in row] for row in rows)]
        )
    )
    table_task.data(table_task.task.configure(founded), "train")
    assert "`fee` is about 200,000" in warning()


def test_the_wider_model_scores_the_founders_rows_as_before(tmp_path, use, founded):
    before = table_task.task.configure(founded)
    old = table_task.model(before).eval()
    expected = old(table_task.data(before, "test").tensors[0])
    use(write_table(tmp_path / "friend.csv", other_customers(label="Paused")))
    after = table_task.task.configure(
        founded | table_task.task.commands.widened(before, table_task.task.commands.additions(before))
    )
    assert not table_task.task.commands.additions(after)
    assert 2 in table_task.data(after, "train").tensors[1]

    new = table_task.model(after).eval()
    carry_over(old, new, table_task.features(before), table_task.features(after))
    use(tmp_path / "founder.csv")  # which lacks the new column
    torch.testing.assert_close(new(table_task.data(after, "test").tensors[0])[:, :2], expected)
    with torch.no_grad():
        assert len(list(table_task.predict(new, after, tmp_path / "founder.csv"))) == len(customers())


def test_a_founder_can_name_classes_in_advance(tmp_path, use):
    use(write_pictures(tmp_path / "founder", ["red"]))
    cfg = pictures_task.task.configure(pictures_task.task.completed({"classes": "Red, green,blue"}))
    assert cfg.names == ["red", "green", "blue"]
    use(write_pictures(tmp_path / "friend", ["blue", "yellow"]))
    with pytest.raises(NewClassesError) as refusal:
        pictures_task.compare(cfg)
    assert read_request(refusal.value.command).classes == ("yellow",)


@given(st.lists(st.text(min_size=1), min_size=1), st.integers(1, 8))
def test_a_request_survives_a_wrapped_message_but_not_a_cut(names, cut):
    word = Additions(tuple(names)).command.split()[-1]
    assert word.isalnum()
    assert read_request(f"`{word[:20]}\n  {word[20:].upper()}`").classes == tuple(names)
    with pytest.raises(ConfigError, match="not a whole request"):
        read_request(word[:-cut])


@given(st.binary())
def test_any_request_is_read_or_refused(content):
    try:
        assert isinstance(read_request(PREFIX + base64.b32encode(zlib.compress(content)).decode()), Additions)
    except ConfigError as error:
        assert "not a whole request" in error.message  # noqa: PT017


@pytest.mark.parametrize(
    "additions",
    [
        Additions(("two\nlines",)),
        Additions((" ",)),
        Additions(tuple(map(str, range(1001)))),
        Additions(columns=(ColumnSpec("x", "number", std=0.0),)),
        Additions(columns=(ColumnSpec("x", "category"),)),
    ],
)
def test_what_no_model_can_have_is_refused(additions):
    with pytest.raises(ConfigError):
        additions.check()


@pytest.mark.parametrize(("founder_knows_it", "is_named"), [(False, True), (True, False)])
def test_a_script_that_the_tokeniser_lacks_is_named(tmp_path, use, founder_knows_it, is_named):
    cyrillic = story().lower().translate({ord("a") + at: 0x430 + at for at in range(26)})
    (tmp_path / "founder.txt").write_text(story() + cyrillic * founder_knows_it, encoding="utf-8")
    (tmp_path / "friend.txt").write_text(cyrillic, encoding="utf-8")
    use(tmp_path / "founder.txt")
    cfg = text.task.configure(text.task.completed({"context": 32}))
    use(tmp_path / "friend.txt")
    text.data(cfg, "validation")
    assert ("lacks Cyrillic letters" in warning()) == is_named


def test_frozen_statistics_stay_while_the_weights_learn(tmp_path, use):
    use(write_pictures(tmp_path / "photos"))
    settings = pictures_task.task.completed({"size": 16})
    learner = TorchLearner(Manifest(name="photos", task="pictures", task_config=settings), 0)
    trained = learner.ready().parameters

    def changes(train):
        before = learner.contribution("own", ())
        learner.perform(train)
        has_changed = learner.contribution("own", ()) != before
        return bool(has_changed[:trained].any()), bool(has_changed[trained:].any())

    assert changes(Train(2, freezes_statistics=True)) == (True, False)
    assert changes(Train(2)) == (True, True)
